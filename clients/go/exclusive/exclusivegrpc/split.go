package exclusivegrpc

import (
	"errors"
	"io"
	"net"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// No HTTP/1 request starts like the HTTP/2 preface.
	http2Start   = "PRI "
	sniffTimeout = 10 * time.Second
)

// Split divides a listener's connections by protocol: HTTP/2 for a [google.golang.org/grpc.Server], and
// HTTP/1 for an [net/http.Server] that serves the hooks.
//
// The two close separately, so the hooks keep working during the gRPC server's GracefulStop. Closing both closes
// listener. A connection that sends nothing for 10 s is closed.
//
// For TLS, pass a [crypto/tls.NewListener] whose NextProtos are h2 and http/1.1.
func Split(listener net.Listener) (grpcListener, httpListener net.Listener) {
	s := &splitter{Listener: listener, ended: make(chan struct{})}
	s.open.Store(2)
	s.http1, s.http2 = s.newBranch(), s.newBranch()
	go s.run()
	return s.http2, s.http1
}

type splitter struct {
	net.Listener
	http1, http2 *branch
	open         atomic.Int32
	// err is set before ended is closed.
	err   error
	ended chan struct{}
}

func (s *splitter) newBranch() *branch {
	return &branch{splitter: s, conns: make(chan net.Conn), closed: make(chan struct{})}
}

func (s *splitter) run() {
	for {
		conn, err := s.Accept()
		var temporary interface{ Temporary() bool }
		switch {
		case err == nil:
			go s.dispatch(conn)
		case errors.As(err, &temporary) && temporary.Temporary():
			// For example, the process is out of file descriptors.
			time.Sleep(50 * time.Millisecond)
		default:
			s.err = err
			close(s.ended)
			return
		}
	}
}

func (s *splitter) dispatch(conn net.Conn) {
	start := make([]byte, len(http2Start))
	_ = conn.SetReadDeadline(time.Now().Add(sniffTimeout))
	if _, err := io.ReadFull(conn, start); err == nil && conn.SetReadDeadline(time.Time{}) == nil {
		target := s.http1
		if string(start) == http2Start {
			target = s.http2
		}
		select {
		case target.conns <- &sniffedConn{conn, start}:
			return
		case <-target.closed:
		case <-s.ended:
		}
	}
	_ = conn.Close()
}

type branch struct {
	splitter *splitter
	conns    chan net.Conn
	closed   chan struct{}
	once     sync.Once
}

func (b *branch) Addr() net.Addr { return b.splitter.Addr() }

func (b *branch) Accept() (net.Conn, error) {
	select {
	case conn := <-b.conns:
		return conn, nil
	case <-b.closed:
		return nil, net.ErrClosed
	case <-b.splitter.ended:
		return nil, b.splitter.err
	}
}

func (b *branch) Close() (err error) {
	b.once.Do(func() {
		close(b.closed)
		if b.splitter.open.Add(-1) == 0 {
			err = b.splitter.Close()
		}
	})
	return err
}

// sniffedConn returns the bytes that were read to choose its protocol, and then the rest.
type sniffedConn struct {
	net.Conn
	start []byte
}

func (c *sniffedConn) Read(data []byte) (int, error) {
	if len(c.start) == 0 {
		return c.Conn.Read(data)
	}
	n := copy(data, c.start)
	c.start = c.start[n:]
	return n, nil
}

// CloseWrite lets net/http deliver a response before it closes a connection with unread input.
func (c *sniffedConn) CloseWrite() error {
	if conn, ok := c.Conn.(interface{ CloseWrite() error }); ok {
		return conn.CloseWrite()
	}
	return errors.ErrUnsupported
}
