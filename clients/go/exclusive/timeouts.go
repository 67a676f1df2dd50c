package exclusive

import (
	"net/http"
	"time"
)

// serverTimeouts keeps the ReadTimeout and WriteTimeout of an http.Server from counting time that is not the
// application's: a hook, a hold, or the owner's work on a forwarded request.
type serverTimeouts struct {
	http.ResponseWriter
	read, write time.Duration
}

// suspendTimeouts returns a writer on which only each single write is limited.
func suspendTimeouts(w http.ResponseWriter, r *http.Request) serverTimeouts {
	t := serverTimeouts{ResponseWriter: w}
	if server, ok := r.Context().Value(http.ServerContextKey).(*http.Server); ok {
		t.read, t.write = server.ReadTimeout, server.WriteTimeout
	}
	t.limitReads(time.Time{})
	t.limitWrites(time.Time{})
	return t
}

// restart gives the request the server's whole timeouts from now.
func (t serverTimeouts) restart() {
	t.limitReads(time.Now().Add(t.read))
	t.limitWrites(time.Now().Add(t.write))
}

// The errors mean that the writer has no deadlines, or that the connection has ended.

func (t serverTimeouts) limitReads(deadline time.Time) {
	if t.read > 0 {
		_ = http.NewResponseController(t.ResponseWriter).SetReadDeadline(deadline)
	}
}

func (t serverTimeouts) limitWrites(deadline time.Time) {
	if t.write > 0 {
		_ = http.NewResponseController(t.ResponseWriter).SetWriteDeadline(deadline)
	}
}

func (t serverTimeouts) Unwrap() http.ResponseWriter { return t.ResponseWriter }

func (t serverTimeouts) Write(data []byte) (int, error) {
	t.limitWrites(time.Now().Add(t.write))
	defer t.limitWrites(time.Time{})
	return t.ResponseWriter.Write(data)
}

func (t serverTimeouts) FlushError() error {
	t.limitWrites(time.Now().Add(t.write))
	defer t.limitWrites(time.Time{})
	return http.NewResponseController(t.ResponseWriter).Flush()
}
