package exclusive

import (
	"fmt"
	"time"

	"golang.org/x/sys/unix"
)

// monotonic includes system sleep. Go's own clock does not, so a lease would outlive a suspend.
func monotonic() time.Duration {
	var now unix.Timespec
	if err := unix.ClockGettime(unix.CLOCK_BOOTTIME, &now); err != nil {
		panic(fmt.Errorf("exclusive: cannot read CLOCK_BOOTTIME: %w", err))
	}
	return time.Duration(now.Nano())
}
