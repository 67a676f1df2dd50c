//go:build !unix || aix || solaris

package annulus

import "os"

func isLockedElsewhere(*os.File) bool { return false }
