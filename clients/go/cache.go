package annulus

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math/rand/v2"
	"os"
	"path/filepath"
	"runtime"
	"time"

	"google.golang.org/protobuf/proto"

	"annulus.invalid/client/annulusv1"
	"annulus.invalid/client/internal/snapshot"
)

// load applies the snapshot in a file, which holds one SnapshotBytes message. The file's modification
// time says when the snapshot was last confirmed.
func (c *Client) load(path, source string) error {
	file, err := os.Open(path)
	if err != nil {
		return err
	}
	defer file.Close()
	info, err := file.Stat()
	if err != nil {
		return err
	}
	data, err := io.ReadAll(io.LimitReader(file, snapshot.MaxMessageBytes+1))
	if err != nil {
		return err
	}
	message := new(annulusv1.SnapshotBytes)
	if len(data) > snapshot.MaxMessageBytes {
		err = snapshot.Length.Errorf("the file is larger than any snapshot")
	} else if err = proto.Unmarshal(data, message); err != nil {
		err = snapshot.Malformed.Errorf("the file is not a snapshot: %v", err)
	} else {
		// Subtracting from the present keeps the monotonic clock reading.
		err = c.apply(message, source, time.Now().Add(-max(0, time.Since(info.ModTime()))))
	}
	if err != nil {
		return fmt.Errorf("%s: %w", path, err)
	}
	return nil
}

func (c *Client) cachePaths() (newest, previous string) {
	newest = filepath.Join(c.config.CacheDir, c.config.Ring+".snapshot")
	return newest, newest + ".previous"
}

// loadCache applies the newest valid cache file.
func (c *Client) loadCache() {
	newest, previous := c.cachePaths()
	for _, path := range []string{newest, previous} {
		err := c.load(path, "disk")
		if err == nil || errors.Is(err, snapshot.NotNewer) {
			return
		}
		if errors.Is(err, fs.ErrNotExist) {
			continue
		}
		c.record(err)
		// Left in place, a damaged file would replace the previous one at the next save.
		if reason, rejected := errors.AsType[RejectReason](err); rejected && !reason.NeedsUpgrade() {
			if err := os.Rename(path, path+".damaged"); err != nil {
				c.record(err)
			}
		}
	}
}

// saveCache durably writes the held snapshot, and keeps the one that it replaces.
func (c *Client) saveCache() error {
	data, err := proto.Marshal(c.held().Message)
	if err != nil {
		return err
	}
	if err := os.MkdirAll(c.config.CacheDir, 0o777); err != nil {
		return err
	}
	newest, previous := c.cachePaths()
	// Several clients may share the directory.
	temporary := fmt.Sprintf("%s.%016x.tmp", newest, rand.Uint64())
	defer os.Remove(temporary)
	if err := writeSynced(temporary, data, time.Now().Add(-c.age.get())); err != nil {
		return err
	}
	if err := os.Rename(newest, previous); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	if err := os.Rename(temporary, newest); err != nil {
		return err
	}
	return syncDir(c.config.CacheDir)
}

func writeSynced(path string, data []byte, modified time.Time) error {
	file, err := os.Create(path)
	if err != nil {
		return err
	}
	_, err = file.Write(data)
	return errors.Join(err, os.Chtimes(path, modified, modified), file.Sync(), file.Close())
}

func syncDir(path string) error {
	if runtime.GOOS == "windows" {
		return nil // Windows cannot sync a directory.
	}
	dir, err := os.Open(path)
	if err != nil {
		return err
	}
	return errors.Join(dir.Sync(), dir.Close())
}
