package exclusive

import (
	"bufio"
	"bytes"
	"context"
	"net"
	"sync"
)

// checkedConn is a hijacked connection that keeps its request in flight, and checks it before each write.
type checkedConn struct {
	net.Conn
	admission *Admission
	// unread is what the server had buffered.
	unread bytes.Reader
	end    func()
}

func newCheckedConn(conn net.Conn, buffered *bufio.Reader, admission *Admission) (net.Conn, *bufio.ReadWriter) {
	c := &checkedConn{Conn: conn, admission: admission}
	unread, _ := buffered.Peek(buffered.Buffered())
	c.unread.Reset(bytes.Clone(unread))
	admission.users.Add(1)
	stop := context.AfterFunc(admission.closed, func() { _ = conn.Close() })
	c.end = sync.OnceFunc(func() {
		stop()
		admission.release()
	})
	return c, bufio.NewReadWriter(bufio.NewReader(c), bufio.NewWriter(c))
}

func (c *checkedConn) Read(data []byte) (int, error) {
	if c.unread.Len() > 0 {
		return c.unread.Read(data)
	}
	return c.Conn.Read(data)
}

func (c *checkedConn) Write(data []byte) (int, error) {
	if err := c.admission.Check(); err != nil {
		_ = c.Conn.Close()
		return 0, err
	}
	return c.Conn.Write(data)
}

func (c *checkedConn) Close() error {
	defer c.end()
	return c.Conn.Close()
}
