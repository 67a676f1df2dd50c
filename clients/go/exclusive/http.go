package exclusive

import (
	"bufio"
	"context"
	"errors"
	"maps"
	"net"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

var errNoGrace = errors.New("exclusive: a WebSocket or hijacked connection with a key needs a connection grace; use WithGrace")

// KeyFunc returns a request's key. If it reports false, the request bypasses the middleware.
// It must leave the body readable from its start, as [PeekJSON] does, because the request may be forwarded.
type KeyFunc func(*http.Request) (key string, ok bool)

// HeaderKey takes the key from a request header. A request without the header, or with an empty one, has no key.
func HeaderKey(name string) KeyFunc {
	name = http.CanonicalHeaderKey(name)
	return func(r *http.Request) (string, bool) {
		key := r.Header.Get(name)
		return key, key != ""
	}
}

// Handler serves the hooks under [Options.Prefix], and passes a request with a key to next only at its slot's owner.
// next finds the slot with [FromContext].
//
// A request that was not applied gets 503 with the header Annulus-Refused. One that may have been applied gets 502,
// or an aborted response if the response had started: every write checks the lease and the slot, and fails with
// [ErrFenced]. Without [WithGrace], a WebSocket with a key gets 403, and no request with a key can be hijacked.
//
// A slot cannot move while next runs for it, so end streams when [Leaving] is done.
func (s *Service) Handler(key KeyFunc, next http.Handler) http.Handler {
	hooks := s.options.Prefix + "/"
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if strings.HasPrefix(r.URL.Path, hooks) {
			s.serveHook(w, r)
			return
		}
		k, ok := key(r)
		if !ok {
			next.ServeHTTP(w, r)
			return
		}
		if !s.closes && strings.EqualFold(r.Header.Get("Upgrade"), "websocket") {
			http.Error(w, errNoGrace.Error(), http.StatusForbidden)
			return
		}
		var held serverTimeouts
		admission, forward, err := s.admit(r.Context(), k, r.Header.Get, func() context.Context {
			held = suspendTimeouts(w, r)
			if r.ContentLength == 0 {
				return r.Context()
			}
			ctx, broken := context.WithCancel(r.Context())
			r = r.WithContext(r.Context())
			r.Body = startReadAhead(r.Body, broken)
			return ctx
		})
		held.restart()
		switch {
		case err != nil:
			refuse(w, err)
		case forward != nil:
			s.forward(w, r, forward)
		default:
			defer admission.Done()
			checked := &checkedWriter{inner: w, admission: admission}
			if len(w.Header()) > 0 {
				checked.outerHeader = w.Header().Clone()
			}
			if admission.closed != nil {
				if isLongLived(r.Header) {
					admission.slot.locked(func() { admission.began = time.Time{} })
				}
				defer checked.interruptWhenClosed()()
			}
			next.ServeHTTP(checked, r.WithContext(admission.Context(r.Context())))
			checked.finish()
		}
	})
}

func refuse(w http.ResponseWriter, err error) {
	w.Header().Set(HeaderRefused, "unavailable")
	w.Header().Set("Retry-After", "1")
	http.Error(w, err.Error(), http.StatusServiceUnavailable)
}

// checkedWriter lets a response out only while its request may be acknowledged. It keeps the status back until the
// first write, because a handler may set it before it does the work.
type checkedWriter struct {
	inner     http.ResponseWriter
	admission *Admission
	// outerHeader is the header before the handler ran, and statusHeader is the header when it set the status.
	outerHeader, statusHeader http.Header
	status                    int
	started, hijacked         atomic.Bool
}

// interruptWhenClosed makes the handler's blocked reads and writes fail when the request is closed. Call stop before
// the server takes the writer back.
func (w *checkedWriter) interruptWhenClosed() (stop func()) {
	var running sync.WaitGroup
	running.Add(1)
	cancel := context.AfterFunc(w.admission.closed, func() {
		defer running.Done()
		if w.hijacked.Load() {
			return
		}
		controller, past := http.NewResponseController(w.inner), time.Unix(1, 0)
		_ = controller.SetReadDeadline(past)
		// Otherwise the caller can still get a 502.
		if w.started.Load() {
			_ = controller.SetWriteDeadline(past)
		}
	})
	return func() {
		if !cancel() {
			running.Wait()
		}
	}
}

func (w *checkedWriter) Header() http.Header { return w.inner.Header() }

// Unwrap lets http.ResponseController set deadlines.
func (w *checkedWriter) Unwrap() http.ResponseWriter { return w.inner }

func (w *checkedWriter) WriteHeader(status int) {
	switch {
	case w.started.Load() || w.status != 0:
	case status < http.StatusOK && status != http.StatusSwitchingProtocols:
		w.inner.WriteHeader(status)
	default:
		w.status, w.statusHeader = status, w.Header().Clone()
	}
}

// start checks the admission, and passes on a status that was kept back.
func (w *checkedWriter) start() error {
	if err := w.admission.Check(); err != nil {
		return err
	}
	if !w.started.Load() && w.status != 0 {
		// Fields that were set after the status may be trailers, and are not part of the header.
		current := maps.Clone(w.Header())
		w.setHeader(w.statusHeader)
		w.inner.WriteHeader(w.status)
		w.setHeader(current)
	}
	w.started.Store(true)
	return nil
}

func (w *checkedWriter) setHeader(header http.Header) {
	clear(w.Header())
	maps.Copy(w.Header(), header)
}

func (w *checkedWriter) Write(data []byte) (int, error) {
	if err := w.start(); err != nil {
		return 0, err
	}
	return w.inner.Write(data)
}

func (w *checkedWriter) Flush() { _ = w.FlushError() }

func (w *checkedWriter) FlushError() error {
	if err := w.start(); err != nil {
		return err
	}
	return http.NewResponseController(w.inner).Flush()
}

func (w *checkedWriter) Hijack() (net.Conn, *bufio.ReadWriter, error) {
	if w.admission.closed == nil {
		return nil, nil, errNoGrace
	}
	check := w.admission.Check
	if w.status != 0 {
		check = w.start
	}
	if err := check(); err != nil {
		return nil, nil, err
	}
	conn, buffered, err := http.NewResponseController(w.inner).Hijack()
	if err != nil {
		return nil, nil, err
	}
	w.hijacked.Store(true)
	conn, buffered = newCheckedConn(conn, buffered.Reader, w.admission)
	return conn, buffered, nil
}

// finish runs when the handler has returned, before net/http sends what it has buffered.
func (w *checkedWriter) finish() {
	if w.hijacked.Load() {
		return
	}
	if err := w.start(); err != nil {
		if w.started.Load() {
			panic(http.ErrAbortHandler)
		}
		w.setHeader(w.outerHeader)
		if w.admission.closed != nil {
			// Its reads may have been interrupted.
			w.Header().Set("Connection", "close")
		}
		http.Error(w.inner, err.Error(), http.StatusBadGateway)
	}
}
