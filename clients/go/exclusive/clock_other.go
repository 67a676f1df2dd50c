//go:build !linux

package exclusive

import "time"

var processStart = time.Now()

// monotonic may stop during system sleep, depending on the operating system.
func monotonic() time.Duration {
	return time.Since(processStart)
}
