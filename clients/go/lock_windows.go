package annulus

import (
	"errors"
	"os"

	"golang.org/x/sys/windows"
)

// isLockedElsewhere tries to lock the file's first byte, as the Python client does, until the file is closed. A file
// system without locks counts as success.
func isLockedElsewhere(file *os.File) bool {
	const flags = windows.LOCKFILE_EXCLUSIVE_LOCK | windows.LOCKFILE_FAIL_IMMEDIATELY
	err := windows.LockFileEx(windows.Handle(file.Fd()), flags, 0, 1, 0, new(windows.Overlapped))
	return errors.Is(err, windows.ERROR_LOCK_VIOLATION)
}
