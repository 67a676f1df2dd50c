package annulus

import (
	"encoding/hex"
	"encoding/json"
	"errors"
	"os"
	"path/filepath"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"annulus.invalid/client/internal/snapshot"
	"annulus.invalid/client/internal/testnet"
)

func offline(t *testing.T, config Config) *Client {
	return start(t, config, &fakeServer{endpoint: testnet.DeadEndpoint(t)})
}

func TestFilesOfTheOtherClientsAndExportsOpen(t *testing.T) {
	const fixtures = "../../tests/compatibility/fixtures/format-1/"
	type recorded struct {
		Checksum string
		Replicas map[string][]string
	}
	var expected struct{ Current, Previous recorded }
	equal(t, "fixture", json.Unmarshal(must(os.ReadFile(fixtures+"clients.json")), &expected), nil)
	check := func(c *Client, expected recorded) {
		equal(t, "checksum", must(c.Table()).Checksum(), expected.Checksum)
		for key, replicas := range expected.Replicas {
			equal(t, key, nodeIDs(must(c.Lookup(must(hex.DecodeString(key)))).ReadSet()), replicas)
		}
	}
	check(must(New(Config{Ring: "users", File: fixtures + "clients/export.snapshot"})), expected.Current)
	for _, writer := range []string{"rust", "python", "node"} {
		dir := t.TempDir()
		equal(t, "copy", os.CopyFS(dir, os.DirFS(fixtures+"clients/"+writer)), nil)
		check(offline(t, Config{CacheDir: dir}), expected.Current)
		os.Remove(filepath.Join(dir, "users.snapshot"))
		check(offline(t, Config{CacheDir: dir}), expected.Previous)
	}
}

func TestADamagedCacheFileIsRenamedAndOneFromANewerVersionIsKept(t *testing.T) {
	server, dir := newFakeServer(t), filepath.Join(t.TempDir(), "new")
	c := start(t, Config{CacheDir: dir}, server)
	history := testHistory(2)
	server.accept(t).send(full(history[0]), full(history[1]))
	eventually(t, "epoch 2", func() bool { return c.Status().Version.Epoch == 2 })
	c.Close()
	newest := filepath.Join(dir, "users.snapshot")
	equal(t, "files", must(filepath.Glob(dir+"/*")), []string{newest, newest + ".previous"})
	equal(t, "epoch", offline(t, Config{CacheDir: dir}).Status().Version.Epoch, 2)

	future := testSnapshot(3, nil)
	future.Header.Hash = "future"
	os.WriteFile(newest, must(proto.Marshal(must(future.Encode()))), 0o666)
	equal(t, "epoch", offline(t, Config{CacheDir: dir}).Status().Version.Epoch, 1)
	equal(t, "files", must(filepath.Glob(dir+"/*")), []string{newest, newest + ".previous"})

	os.Truncate(newest, 50)
	status := offline(t, Config{CacheDir: dir}).Status()
	equal(t, "status", []any{status.Version.Epoch, status.Source, status.Rejected[snapshot.Malformed]}, []any{uint64(1), "disk", 1})
	equal(t, "files", must(filepath.Glob(dir+"/*")), []string{newest + ".damaged", newest + ".previous"})
}

func TestTheAgeIncludesTimeAtALaggingServerAndOnDisk(t *testing.T) {
	server, config := newFakeServer(t), Config{CacheDir: t.TempDir(), MaxAge: time.Minute}
	c := start(t, config, server)
	stream := server.accept(t)
	stream.send(progress(0, time.Hour), full(testHistory(1)[0]))
	eventually(t, "a cache file", func() bool { _, err := os.Stat(config.CacheDir + "/users.snapshot"); return err == nil })
	for _, client := range []*Client{c, offline(t, config)} {
		_, err := client.Lookup(nil)
		equal(t, "stale", errors.Is(err, ErrStale), true)
	}
	stream.send(progress(1, 0))
	eventually(t, "a confirmation", func() bool { _, err := c.Lookup(nil); return err == nil })
}

func TestAnUnwritableCacheDoesNotStopTheWatch(t *testing.T) {
	server, file := newFakeServer(t), filepath.Join(t.TempDir(), "file")
	os.WriteFile(file, nil, 0o666)
	c := start(t, Config{CacheDir: file}, server)
	history := testHistory(2)
	server.accept(t).send(full(history[0]), full(history[1]))
	eventually(t, "epoch 2", func() bool { return c.Status().Version.Epoch == 2 })
}
