//go:build unix && !aix && !solaris

package annulus

import (
	"errors"
	"os"
	"syscall"
)

// isLockedElsewhere tries to lock the file until it is closed. A file system without locks counts as success.
func isLockedElsewhere(file *os.File) bool {
	return errors.Is(syscall.Flock(int(file.Fd()), syscall.LOCK_EX|syscall.LOCK_NB), syscall.EWOULDBLOCK)
}
