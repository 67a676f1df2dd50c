package annulus_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/health/grpc_health_v1"

	annulus "annulus.invalid/client"
	"annulus.invalid/client/admin"
	"annulus.invalid/client/annulusv1"
)

// A cluster runs the program that ANNULUS_BIN names.
type cluster struct {
	t       *testing.T
	ctx     context.Context
	dir     string
	secure  bool
	servers []string
}

func newCluster(t *testing.T, secure bool) *cluster {
	if os.Getenv("ANNULUS_BIN") == "" {
		t.Skip("ANNULUS_BIN is not set")
	}
	t.Parallel()
	ctx, cancel := context.WithTimeout(t.Context(), 3*time.Minute)
	t.Cleanup(cancel)
	c := &cluster{t: t, ctx: ctx, dir: t.TempDir(), secure: secure}
	if secure {
		c.run("", "cert", "init", "--dir", ".")
		c.issue("admin", "admin")
	}
	return c
}

func (c *cluster) command(identity string, args ...string) *exec.Cmd {
	binary, err := filepath.Abs(os.Getenv("ANNULUS_BIN"))
	check(c.t, err)
	command := exec.CommandContext(c.ctx, binary, args...)
	command.Dir, command.Env = c.dir, []string{}
	if len(c.servers) > 0 {
		command.Env = append(command.Env, "ANNULUS_ENDPOINTS="+strings.Join(c.servers, ","))
	}
	if c.secure && identity != "" {
		command.Env = append(command.Env, "ANNULUS_TLS_CA=ca.crt", "ANNULUS_TLS_CERT="+identity+".crt", "ANNULUS_TLS_KEY="+identity+".key")
	}
	return command
}

func (c *cluster) until(attempt func() error) {
	c.t.Helper()
	var last error
	for ; c.ctx.Err() == nil; time.Sleep(20 * time.Millisecond) {
		if last = attempt(); last == nil {
			return
		}
	}
	c.t.Fatal("timed out:", last)
}

// run repeats a command until it succeeds, and returns its output.
func (c *cluster) run(identity string, args ...string) (output []byte) {
	c.t.Helper()
	c.until(func() (err error) {
		command, stderr := c.command(identity, args...), new(strings.Builder)
		command.Stderr = stderr
		if output, err = command.Output(); err != nil {
			return fmt.Errorf("%v: %w: %s", args, err, stderr)
		}
		return nil
	})
	return output
}

func (c *cluster) issue(role, name string) {
	if c.secure {
		c.run("", "cert", "issue", "--dir", ".", "--role", role, "--name", name, "--all-rings")
	}
}

func (c *cluster) tls(name string) *annulus.TLS {
	if !c.secure {
		return nil
	}
	tls, err := annulus.LoadTLS(c.dir+"/ca.crt", c.dir+"/"+name+".crt", c.dir+"/"+name+".key")
	check(c.t, err)
	return tls
}

// start runs a daemon on a free port, and returns its endpoint and a function that kills it.
func (c *cluster) start(role, name string, args ...string) (endpoint string, kill func()) {
	c.issue(role, name)
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	check(c.t, err)
	endpoint = listener.Addr().String()
	listener.Close()
	command, log := c.command(name, append(args, "--listen", endpoint, "--data-dir", name)...), new(strings.Builder)
	command.Stderr = log
	check(c.t, command.Start())
	kill = func() {
		command.Process.Kill()
		command.Wait()
	}
	c.t.Cleanup(func() {
		if kill(); c.t.Failed() {
			c.t.Logf("log of %s:\n%s", name, log)
		}
	})
	return endpoint, kill
}

// bootstrap starts servers and nodes n1 to n3, and a ring "users" with the members n1 and n2.
func (c *cluster) bootstrap(servers int) (operator *admin.Client, kill []func()) {
	initialize := []string{"cluster", "init"}
	for id := 1; id <= servers; id++ {
		endpoint, stop := c.start("server", fmt.Sprint("s", id), "serve", "--id", fmt.Sprint(id))
		c.servers, kill = append(c.servers, endpoint), append(kill, stop)
		initialize = append(initialize, fmt.Sprintf("%d=%s", id, endpoint))
	}
	c.run("admin", initialize...)
	operator, err := admin.New(admin.Config{Endpoints: c.servers, TLS: c.tls("admin"), Timeout: time.Minute})
	check(c.t, err)
	c.t.Cleanup(func() { operator.Close() })
	_, err = operator.CreateRing(c.ctx, &annulusv1.CreateRingRequest{Ring: "users", SlotBits: 4, Rf: 2, W: 2, R: 1, SoakMs: new(uint64(0))})
	check(c.t, err)
	for _, node := range []string{"n1", "n2", "n3"} {
		c.start("node", node, "kv", "serve", "--ring", "users", "--node", node, "--zone", "z1")
	}
	c.until(func() error {
		_, err := operator.Bootstrap(c.ctx, &annulusv1.FoundRingRequest{Ring: "users", Nodes: []string{"n1", "n2"}, Accept: true})
		return err
	})
	return operator, kill
}

// agree checks that the client and the CLI give the same answers in the same epoch.
func (c *cluster) agree(client *annulus.Client) {
	for _, key := range []string{"user:1", "größe", "{a}b"} {
		var theirs struct {
			Epoch    uint64 `json:",string"`
			Replicas []struct{ Node string }
		}
		var ours annulus.Route
		c.until(func() (err error) {
			check(c.t, json.Unmarshal(c.run("admin", "lookup", "users", key, "-o", "json"), &theirs))
			if ours, err = client.LookupString(key); err == nil && ours.Table.Version().Epoch != theirs.Epoch {
				err = errors.New("the epochs differ")
			}
			return err
		})
		if !slices.EqualFunc(ours.ReadSet(), theirs.Replicas, func(a *annulus.Member, b struct{ Node string }) bool { return a.NodeID == b.Node }) {
			c.t.Errorf("%s: the owner is %s, but the CLI found %v", key, ours.Owner.NodeID, theirs.Replicas)
		}
	}
}

func TestLiveClientsFollowAJoinAnAbortAndADrainOverTLSAndOutliveTheServers(t *testing.T) {
	c := newCluster(t, true)
	operator, kill := c.bootstrap(3)
	c.issue("client", "web")
	config := annulus.Config{Endpoints: c.servers[:1], Ring: "users", CacheDir: c.dir + "/cache", TLS: c.tls("web"), Logger: slog.New(slog.DiscardHandler)}
	client, err := annulus.Connect(c.ctx, config)
	check(t, err)
	defer client.Close()
	changes := client.Changes(c.ctx)

	_, err = operator.Join(c.ctx, &annulusv1.JoinNodeRequest{Ring: "users", Node: "n9"})
	if e, _ := errors.AsType[*admin.Error](err); !errors.Is(err, admin.NotRegistered) || e.Metadata["node"] != "n9" {
		t.Errorf("found %v, expected NotRegistered", err)
	}
	unprivileged, err := admin.New(admin.Config{Endpoints: c.servers, TLS: config.TLS})
	check(t, err)
	defer unprivileged.Close()
	if _, err := unprivileged.Drain(c.ctx, &annulusv1.DrainNodeRequest{Ring: "users", Node: "n1"}); !errors.Is(err, admin.AccessDenied) {
		t.Errorf("found %v, expected AccessDenied", err)
	}

	var change *annulusv1.MutationResponse
	c.until(func() (err error) {
		change, err = operator.Join(admin.WithAuditReason(c.ctx, "more room"), &annulusv1.JoinNodeRequest{Ring: "users", Node: "n3"})
		return err
	})
	_, err = operator.Wait(c.ctx, "users", change.ChangeId)
	check(t, err)
	for change := range changes {
		if slices.Contains(change.Joined, "n3") {
			break
		}
	}
	check(t, operator.SyncServers(c.ctx))

	c.run("admin", "ring", "pause", "users", "--reason", "test")
	drain := &annulusv1.DrainNodeRequest{Ring: "users", Node: "n1"}
	change, err = operator.Drain(c.ctx, drain)
	check(t, err)
	_, err = operator.Abort(c.ctx, &annulusv1.AbortChangeRequest{Ring: "users", ChangeId: change.ChangeId})
	check(t, err)
	if _, err := operator.Wait(c.ctx, "users", change.ChangeId); !errors.Is(err, admin.ErrChangeAborted) {
		t.Errorf("found %v, expected an aborted change", err)
	}
	c.run("admin", "ring", "resume", "users")

	// The watch was configured with only this server.
	kill[0]()
	change, err = operator.Drain(c.ctx, drain)
	check(t, err)
	_, err = operator.Wait(c.ctx, "users", change.ChangeId)
	check(t, err)
	c.agree(client)

	conn := annulus.NewConn(annulus.NewRouter(client, annulus.RouterConfig{}), annulus.ConnConfig{})
	defer conn.Close()
	_, err = grpc_health_v1.NewHealthClient(conn).Check(c.ctx, &grpc_health_v1.HealthCheckRequest{}, annulus.OwnerOf("user:1"))
	check(t, err)

	kill[1]()
	kill[2]()
	client.Close()
	last := client.Status()
	restarted, err := annulus.Connect(c.ctx, config)
	check(t, err)
	defer restarted.Close()
	if status := restarted.Status(); status.Source != "disk" || status.Version != last.Version || len(last.Rejected) > 0 {
		t.Errorf("found %+v after %+v", status, last)
	}
}

func TestLiveTheReadmesStepsWorkInAFreshModule(t *testing.T) {
	c := newCluster(t, false)
	c.bootstrap(1)
	readme, err := os.ReadFile("README.md")
	check(t, err)
	blocks := regexp.MustCompile("(?s)```(?:go|sh)\n(.*?)```").FindAllSubmatch(readme, 2)
	checkout, err := filepath.Abs("../..")
	check(t, err)
	module := t.TempDir()
	check(t, os.WriteFile(module+"/main.go", blocks[0][1], 0o666))

	steps := exec.CommandContext(c.ctx, "sh", "-ec", string(blocks[1][1]))
	steps.Dir, steps.Env = module, append(os.Environ(), "CHECKOUT="+checkout, "SERVERS="+c.servers[0])
	output, err := steps.CombinedOutput()
	if err != nil || !regexp.MustCompile(`(?m)^n[12] 127\.0\.0\.1:\d+ 1/\d+$`).Match(output) {
		t.Errorf("%v:\n%s", err, output)
	}
}
