//go:build (!unix && !windows) || aix || solaris

package annulus

import "os"

func isLockedElsewhere(*os.File) bool { return false }
