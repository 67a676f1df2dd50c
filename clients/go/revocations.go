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
	"time"

	"google.golang.org/protobuf/proto"

	"annulus.invalid/client/annulusv1"
	"annulus.invalid/client/internal/dial"
)

// All clients share the file CLUSTER.revocations in a cache directory: a SHA-256, and then a ServerList.
const revocationsExtension = ".revocations"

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
	if saved, _ := readRevocations(path); saved != nil && !dial.IsOlder(saved, list.GetRevocations()) {
		return nil
	}
	body, err := proto.Marshal(&annulusv1.ServerList{ClusterId: list.GetClusterId(), Revocations: list.GetRevocations()})
	if err != nil {
		return err
	}
	if err := os.MkdirAll(c.config.CacheDir, 0o777); err != nil {
		return err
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
