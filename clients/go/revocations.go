package annulus

import (
	"bytes"
	"crypto/sha256"
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"annulus.invalid/client/annulusv1"
	"annulus.invalid/client/internal/dial"
)

const (
	// Clients share the file CLUSTER.revocations in a cache directory: a SHA-256, and then a ServerList.
	revocationsExtension = ".revocations"
	// A frozen process that holds the lock must not stop this client's watch for longer.
	lockTimeout = time.Second
	lockPoll    = 5 * time.Millisecond
)

var errRevocationsLocked = errors.New("another process holds their lock")

// lockRevocations takes the lock CLUSTER.lock. If that file is unusable, the list must still be saved.
func lockRevocations(path string) (unlock func(), err error) {
	file, err := os.OpenFile(strings.TrimSuffix(path, revocationsExtension)+".lock", os.O_RDONLY|os.O_CREATE, 0o666)
	if err != nil {
		return func() {}, nil
	}
	for deadline := time.Now().Add(lockTimeout); isLockedElsewhere(file); time.Sleep(lockPoll) {
		if time.Now().After(deadline) {
			return nil, errors.Join(errRevocationsLocked, file.Close())
		}
	}
	return func() { _ = file.Close() }, nil
}

func (c *Client) savesRevocations() bool { return c.config.TLS != nil && c.config.CacheDir != "" }

func (c *Client) revocationsPath(clusterID []byte) string {
	return filepath.Join(c.config.CacheDir, fmt.Sprintf("%x%s", clusterID, revocationsExtension))
}

// loadRevocations enforces the cluster's saved list. A missing file means that nothing is known to be revoked.
func (c *Client) loadRevocations(clusterID []byte) error {
	if !c.savesRevocations() || len(clusterID) == 0 {
		return nil
	}
	saved, err := readRevocations(c.revocationsPath(clusterID))
	c.config.TLS.LearnRevocations(saved)
	return err
}

func readRevocations(path string) (*annulusv1.Revocations, error) {
	data, err := os.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	message := new(annulusv1.ServerList)
	if err == nil {
		body := data[min(len(data), sha256.Size):]
		if checksum := sha256.Sum256(body); bytes.HasPrefix(data, checksum[:]) {
			err = proto.Unmarshal(body, message)
		} else {
			err = errors.New("the file does not match its checksum")
		}
	}
	if err != nil {
		return nil, fmt.Errorf("cannot read the saved revocations in %s: %w", path, err)
	}
	return message.GetRevocations(), nil
}

// saveRevocations durably writes a cluster's list, unless the file is at least as new.
func (c *Client) saveRevocations(list *annulusv1.ServerList) error {
	path := c.revocationsPath(list.GetClusterId())
	isSaved := func() bool {
		saved, _ := readRevocations(path)
		return saved != nil && !dial.IsOlder(saved, list.GetRevocations())
	}
	if isSaved() {
		return nil
	}
	body, err := proto.Marshal(&annulusv1.ServerList{ClusterId: list.GetClusterId(), Revocations: list.GetRevocations()})
	if err != nil {
		return err
	}
	if err := os.MkdirAll(c.config.CacheDir, 0o777); err != nil {
		return err
	}
	unlock, err := lockRevocations(path)
	if err != nil {
		return err
	}
	defer unlock()
	if isSaved() {
		return nil
	}
	checksum := sha256.Sum256(body)
	temporary := fmt.Sprintf("%s.%016x.tmp", path, rand.Uint64())
	defer os.Remove(temporary)
	if err = writeSynced(temporary, append(checksum[:], body...), time.Now()); err == nil {
		err = os.Rename(temporary, path)
	}
	if err != nil {
		// A restart must not trust the older list. An empty file says so, and fits on a full disk.
		err = errors.Join(err, writeSynced(path, nil, time.Now()))
	}
	return errors.Join(err, syncDir(c.config.CacheDir))
}

// saveRevocations writes the list that is not saved yet. After a failure, the next call retries.
func (w *watcher) saveRevocations() {
	if w.unsaved == nil {
		return
	}
	err := w.client.saveRevocations(w.unsaved)
	if err == nil {
		w.unsaved = nil
	} else if !w.revocationsFailed {
		w.client.record(fmt.Errorf("cannot save the revocations: %w", err))
		w.client.config.Logger.Warn("cannot save the revocations, retrying", "error", err)
	}
	w.revocationsFailed = err != nil
}
