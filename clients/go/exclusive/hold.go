package exclusive

import (
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// turnTime is how long a request that was held may keep the next one for its key waiting.
const turnTime = 10 * time.Millisecond

// lines keeps the waiting requests of each key in order of arrival. Otherwise a write whose caller has given up,
// behind a proxy that keeps its connection open, could run after that caller's next write.
type lines struct {
	// count lets requests skip the lock while none waits.
	count atomic.Int64
	mu    sync.Mutex
	byKey map[string]*line
}

type line struct {
	tickets []*ticket
	// blocked is whether the first request waits for its slot.
	blocked bool
}

// ticket is a request's place in its key's line.
type ticket struct {
	lines *lines
	key   string
	// first is closed when no earlier request is left.
	first chan struct{}
	// held is whether the request has waited for its slot, and not only for its turn.
	held bool
}

func (l *lines) has(key string) bool {
	if l.count.Load() == 0 {
		return false
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.byKey[key] != nil
}

func (l *lines) join(key string) *ticket {
	l.mu.Lock()
	defer l.mu.Unlock()
	t := &ticket{lines: l, key: key, first: make(chan struct{})}
	own := l.byKey[key]
	if own == nil {
		if l.byKey == nil {
			l.byKey = map[string]*line{}
		}
		own = &line{}
		l.byKey[key] = own
		l.count.Add(1)
		close(t.first)
	}
	own.tickets = append(own.tickets, t)
	return t
}

// block marks the line's requests as held. Only the first one calls it.
func (t *ticket) block() {
	t.lines.mu.Lock()
	defer t.lines.mu.Unlock()
	t.lines.byKey[t.key].blocked = true
}

// pass lets the next request go: at once, or for a held request at [ticket.leave] or after turnTime.
func (t *ticket) pass() {
	t.lines.mu.Lock()
	own := t.lines.byKey[t.key]
	if own.blocked {
		own.blocked = false
		for _, waiting := range own.tickets {
			waiting.held = true
		}
	}
	held := t.held
	t.lines.mu.Unlock()
	if held {
		time.AfterFunc(turnTime, t.leave)
	} else {
		t.leave()
	}
}

// leave may be called repeatedly.
func (t *ticket) leave() {
	l := t.lines
	l.mu.Lock()
	defer l.mu.Unlock()
	own := l.byKey[t.key]
	if own == nil {
		return
	}
	switch at := slices.Index(own.tickets, t); {
	case at < 0:
	case len(own.tickets) == 1:
		delete(l.byKey, t.key)
		l.count.Add(-1)
	case at == 0:
		own.tickets = own.tickets[1:]
		close(own.tickets[0].first)
	default:
		own.tickets = slices.Delete(own.tickets, at, at+1)
	}
}
