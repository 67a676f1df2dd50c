//go:build linux || darwin

package annulus

import (
	"errors"
	"sync"
	"testing"

	"annulus.invalid/client/annulusv1"
)

func TestClientsThatShareADirectoryKeepTheNewestRevocations(t *testing.T) {
	client := &Client{config: Config{CacheDir: t.TempDir()}}
	save := func(version uint64) error {
		return client.saveRevocations(&annulusv1.ServerList{ClusterId: testCluster, Revocations: &annulusv1.Revocations{Version: version}})
	}
	const writers = 8
	for newest := uint64(writers); newest <= 3*writers; newest += writers {
		var running sync.WaitGroup
		for age := range uint64(writers) {
			running.Go(func() {
				for errors.Is(save(newest-age), errRevocationsLocked) {
				}
			})
		}
		running.Wait()
		if saved, err := readRevocations(client.revocationsPath(testCluster)); saved.GetVersion() != newest {
			t.Fatalf("the file has version %d, expected %d (%v)", saved.GetVersion(), newest, err)
		}
	}
}
