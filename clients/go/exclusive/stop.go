package exclusive

import (
	"net/http"
	"strings"
	"time"
)

const (
	// stopNotice is how long a handler always has to react to its signal.
	stopNotice = 100 * time.Millisecond
	// minRequestTime is how long an ordinary request may always run.
	minRequestTime = 500 * time.Millisecond
	// abandonNotice is how long a request has had its signal before a shutdown call abandons it.
	abandonNotice = time.Second
	// stopPoll is how often a waiting release checks whether a stop has shortened the grace.
	stopPoll = 250 * time.Millisecond
)

// nodeStop is the one grace that all releases of a stopping node share. A grace for each batch would outlast the stop.
type nodeStop struct {
	began   time.Time
	timeout time.Duration
}

// timeLeft is the time until a flight that has had its signal is closed. s is nil unless the node is stopping.
func (s *nodeStop) timeLeft(f *flight, grace time.Duration) time.Duration {
	sinceSignal := time.Since(f.signaled)
	if s == nil {
		return grace - sinceSignal
	}
	elapsed, age := time.Since(s.began), time.Since(f.began)
	// The second half of the timeout is kept for moving the state.
	shared := min(grace-min(age, elapsed), s.timeout/2-elapsed)
	return min(grace-sinceSignal, max(shared, stopNotice-sinceSignal, minRequestTime-age))
}

// isLate reports whether a shutdown call abandons requests. Those that were closed at half time have had time to end.
func (s *nodeStop) isLate() bool {
	return time.Since(s.began) >= s.timeout/5*3
}

// isLongLived reports whether a request opens a WebSocket or an event stream, which does not end by itself.
func isLongLived(header http.Header) bool {
	return strings.EqualFold(header.Get("Upgrade"), "websocket") || strings.EqualFold(header.Get("Accept"), "text/event-stream")
}
