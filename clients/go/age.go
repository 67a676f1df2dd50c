package annulus

import (
	"sync/atomic"
	"time"
)

// age tracks when the held snapshot was last known to be the newest. It has one writer at a time.
type age struct {
	confirmed time.Time
	// assumed is when a snapshot arrived whose server has not yet reported its own lag, or zero. Until
	// then, the snapshot counts as new.
	assumed time.Time
	// newest is the later of the two, for readers.
	newest atomic.Pointer[time.Time]
}

func (a *age) get() time.Duration {
	if newest := a.newest.Load(); newest != nil {
		return max(0, time.Since(*newest))
	}
	return 0
}

func (a *age) assume() {
	now := time.Now()
	a.assumed = now
	a.newest.Store(&now)
}

// confirm replaces any assumption. A later confirmation stays.
func (a *age) confirm(at time.Time) {
	if at.Before(a.confirmed) {
		at = a.confirmed
	}
	a.confirmed, a.assumed = at, time.Time{}
	a.newest.Store(&at)
}

func (a *age) isAssumed() bool { return !a.assumed.IsZero() }

// keepAssumption confirms an assumption that its server did not contradict.
func (a *age) keepAssumption() {
	if a.isAssumed() {
		a.confirm(a.assumed)
	}
}
