package exclusive

import (
	"bytes"
	"context"
	"io"
	"sync"
)

const maxReadAheadBytes = 4 << 20

// readAhead reads the body of a held request, because net/http notices a closed connection only after the body.
type readAhead struct {
	io.ReadCloser
	mu      sync.Mutex
	changed sync.Cond
	buffer  bytes.Buffer
	err     error
	// running is whether the goroutine still has the body, and wanted is whether the handler has begun to read.
	running, wanted bool
}

// startReadAhead calls broken if the body cannot be read to its end.
func startReadAhead(body io.ReadCloser, broken context.CancelFunc) *readAhead {
	r := &readAhead{ReadCloser: body, running: true}
	r.changed.L = &r.mu
	go func() {
		chunk := make([]byte, 16<<10)
		for running := true; running; {
			n, err := body.Read(chunk)
			if err != nil && err != io.EOF {
				broken()
			}
			r.mu.Lock()
			r.buffer.Write(chunk[:n])
			running = err == nil && !r.wanted && r.buffer.Len() <= maxReadAheadBytes
			r.err, r.running = err, running
			r.changed.Broadcast()
			r.mu.Unlock()
		}
	}()
	return r
}

func (r *readAhead) Read(data []byte) (int, error) {
	r.mu.Lock()
	r.wanted = true
	for r.running && r.buffer.Len() == 0 {
		r.changed.Wait()
	}
	if r.buffer.Len() > 0 {
		defer r.mu.Unlock()
		return r.buffer.Read(data)
	}
	err := r.err
	r.mu.Unlock()
	if err != nil {
		return 0, err
	}
	return r.ReadCloser.Read(data)
}
