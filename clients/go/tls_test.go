package annulus

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"fmt"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/peer"

	"annulus.invalid/client/annulusv1"
)

type testCA struct {
	root tls.Certificate
	dir  string
}

func newTestCA(t *testing.T) *testCA {
	key := must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))
	template := &x509.Certificate{Subject: pkix.Name{CommonName: "CA"}, IsCA: true, BasicConstraintsValid: true, NotAfter: time.Now().Add(time.Hour)}
	der := must(x509.CreateCertificate(rand.Reader, template, template, key.Public(), key))
	ca := &testCA{root: tls.Certificate{Leaf: must(x509.ParseCertificate(der)), PrivateKey: key}, dir: t.TempDir()}
	ca.write("ca", "CERTIFICATE", der)
	return ca
}

func (ca *testCA) path(name string) string { return filepath.Join(ca.dir, name) }

func (ca *testCA) write(name, kind string, der []byte) {
	os.WriteFile(ca.path(name), pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der}), 0o600)
}

func (ca *testCA) issue(identity string, curve elliptic.Curve, validFor time.Duration) tls.Certificate {
	key := must(ecdsa.GenerateKey(curve, rand.Reader))
	template := &x509.Certificate{
		URIs:        []*url.URL{must(url.Parse("annulus://" + identity))},
		IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)},
		NotAfter:    time.Now().Add(validFor),
	}
	der := must(x509.CreateCertificate(rand.Reader, template, ca.root.Leaf, key.Public(), ca.root.PrivateKey))
	return tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key}
}

// client replaces the client's files, and loads them.
func (ca *testCA) client(identity string, curve elliptic.Curve) (*TLS, error) {
	pair := ca.issue(identity, curve, time.Hour)
	ca.write("cert", "CERTIFICATE", pair.Certificate[0])
	ca.write("key", "PRIVATE KEY", must(x509.MarshalPKCS8PrivateKey(pair.PrivateKey)))
	return LoadTLS(ca.path("ca"), ca.path("cert"), ca.path("key"))
}

func (ca *testCA) server(t *testing.T, identity string, validFor time.Duration) *fakeServer {
	config := &tls.Config{Certificates: []tls.Certificate{ca.issue(identity, elliptic.P256(), validFor)}, ClientAuth: tls.RequireAnyClientCert}
	return newFakeServer(t, grpc.Creds(credentials.NewTLS(config)))
}

func (ca *testCA) config() Config { return Config{TLS: must(ca.client("viewer/old", elliptic.P256()))} }

func TestNewConnectionsUseRotatedFilesOrTheLastUsableOnes(t *testing.T) {
	ca := newTestCA(t)
	server := ca.server(t, "relay/r1", time.Hour)
	start(t, ca.config(), server)
	stream := server.accept(t)
	for _, rotate := range []func(){
		func() { must(ca.client("viewer/new", elliptic.P256())) },
		func() { os.Truncate(ca.path("key"), 10) },
	} {
		rotate()
		stream.send(bye(annulusv1.Bye_REASON_SHUTDOWN))
		stream = server.accept(t)
		caller, _ := peer.FromContext(stream.Context())
		equal(t, "identity", caller.AuthInfo.(credentials.TLSInfo).State.PeerCertificates[0].URIs[0].String(), "annulus://viewer/new")
	}
}

func TestTheStatusSaysWhyAPeerIsRefused(t *testing.T) {
	ca := newTestCA(t)
	failsWith(t, start(t, ca.config(), ca.server(t, "node/n1", time.Hour)), "wrong role")
	failsWith(t, start(t, ca.config(), ca.server(t, "server/s1", -time.Hour)), "expired")
	failsWith(t, start(t, ca.config(), newTestCA(t).server(t, "server/s1", time.Hour)), "unknown authority")
	failsWith(t, start(t, ca.config(), newFakeServer(t)), "does not use TLS")
}

func TestANodesCertificateMustCoverTheRing(t *testing.T) {
	ca := newTestCA(t)
	dialer := NewConn(NewRouter(offline(t, ca.config()), RouterConfig{}), ConnConfig{}).pool.Dialer
	for identity, accepted := range map[string]bool{"node/a": true, "node/a?ring=x&ring=users": true, "node/a?ring=x": false, "server/a": false} {
		conn := must(dialer.Dial(ca.server(t, identity, time.Hour).endpoint))
		_, err := annulusv1.NewWatchClient(conn).ReportApplied(t.Context(), &annulusv1.ReportAppliedRequest{Applied: &annulusv1.EpochRef{}})
		equal(t, identity, err == nil, accepted)
		conn.Close()
	}
}

func TestARevokedPeerIsDisconnectedAndAnOlderListDoesNotRestoreIt(t *testing.T) {
	ca := newTestCA(t)
	server, config := ca.server(t, "relay/r1?ring=users", time.Hour), ca.config()
	c := start(t, config, server)
	server.accept(t).send(servers(&annulusv1.ServerList{Revocations: &annulusv1.Revocations{Identities: []string{"relay/r1"}, Version: 2}}))
	failsWith(t, c, "revoked")
	config.TLS.LearnRevocations(&annulusv1.Revocations{Version: 1})
	failsWith(t, start(t, config, server), "revoked")
	config.TLS.LearnRevocations(&annulusv1.Revocations{Version: 3})
	server.accept(t)
}

func TestRevocationsSurviveARestart(t *testing.T) {
	ca, dir := newTestCA(t), t.TempDir()
	restart := func(server *fakeServer) *Client {
		config := ca.config()
		config.CacheDir = dir
		return start(t, config, server)
	}
	honest := ca.server(t, "server/s1", time.Hour)
	learn := func(c *Client, version uint64, revoked ...string) {
		list := &annulusv1.Revocations{Identities: revoked, Version: version}
		honest.accept(t).send(servers(&annulusv1.ServerList{ClusterId: testCluster, Generation: 1, Revocations: list}), full(testHistory(int(version))[version-1]))
		eventually(t, "the snapshot", func() bool { return c.Status().Version.Epoch == version })
		c.Close()
	}
	learn(restart(honest), 1, "relay/r1")
	relay := ca.server(t, "relay/r1", time.Hour)
	c := restart(relay)
	failsWith(t, c, "relay/r1 is revoked")
	c.Close()

	os.Truncate(c.revocationsPath(testCluster), 0)
	c = restart(honest)
	equal(t, "source without the list", c.Status().Source, "none")
	learn(c, 2)
	equal(t, "source with the list", restart(relay).Status().Source, "disk")
	relay.accept(t)
}

func TestAConnectionEndsWhenThePeersCertificateExpires(t *testing.T) {
	t.Parallel()
	ca := newTestCA(t)
	config := ca.config()
	config.SilenceTimeout = time.Hour
	server := ca.server(t, "server/s1", 2*time.Second)
	c := start(t, config, server)
	eventually(t, "the expiry", func() bool {
		select {
		case stream := <-server.streams:
			stream.send(progress(0, 0))
		default:
		}
		return strings.Contains(fmt.Sprint(c.Status().LastError), "expired")
	})
}

func TestUnusableTLSFilesFailAtOnceWithoutShowingTheKey(t *testing.T) {
	ca := newTestCA(t)
	_, err := ca.client("viewer/v", elliptic.P521())
	equal(t, "P-521", strings.Contains(fmt.Sprint(err), "P-521"), true)
	_, err = LoadTLS(ca.path("ca"), ca.path("ca"), ca.path("key"))
	equal(t, "mismatch", err != nil, true)
	_, err = LoadTLS(ca.path("ca"), ca.path("cert"), "SECRET")
	equal(t, "hidden", err != nil && !strings.Contains(err.Error(), "SECRET"), true)
}
