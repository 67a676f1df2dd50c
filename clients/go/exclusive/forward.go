package exclusive

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptrace"
	"net/http/httputil"
	"net/url"
	"slices"
	"strings"
	"sync/atomic"
	"time"
)

const (
	dialTimeout = 2 * time.Second
	// Servers close idle connections after 5 s. A request that meets such a close would have an unknown outcome.
	idleTimeout      = time.Second
	idleConnsPerPeer = 256
)

// connectedKey is the context key of a forwarded request's flag, which is set once it has had a connection.
type connectedKey struct{}

func newTransport(config *tls.Config) *http.Transport {
	if config != nil {
		config.NextProtos = []string{"http/1.1"}
	}
	// The probes end a stream from a host that has vanished.
	probes := net.KeepAliveConfig{Enable: true, Idle: 2 * time.Second, Interval: 2 * time.Second, Count: 3}
	return &http.Transport{
		// Transport resends a GET whose reused connection broke, and has no option against that. It does ask for the
		// proxy before each attempt.
		Proxy: func(r *http.Request) (*url.URL, error) {
			if connected, ok := r.Context().Value(connectedKey{}).(*atomic.Bool); ok && connected.Load() {
				return nil, errors.New("the connection broke")
			}
			return nil, nil
		},
		DialContext:         (&net.Dialer{Timeout: dialTimeout, KeepAliveConfig: probes}).DialContext,
		TLSClientConfig:     config,
		TLSHandshakeTimeout: dialTimeout,
		IdleConnTimeout:     idleTimeout,
		MaxIdleConnsPerHost: idleConnsPerPeer,
		DisableCompression:  true,
	}
}

func (s *Service) scheme() string {
	if s.tls != nil {
		return "https"
	}
	return "http"
}

// sentPath returns the path as the caller sent it, before any decoding or http.StripPrefix.
func sentPath(r *http.Request) string {
	if path, _, _ := strings.Cut(r.RequestURI, "?"); strings.HasPrefix(path, "/") {
		return path
	}
	return r.URL.EscapedPath()
}

// appendCaller names the caller last, so that an owner that trusts its peers does not believe what the caller claimed.
func appendCaller(header http.Header, remoteAddr string) {
	host, _, err := net.SplitHostPort(remoteAddr)
	if err != nil {
		host = "unknown"
	}
	add := func(name, last string) { header.Set(name, strings.Join(append(slices.Clip(header[name]), last), ", ")) }
	add("X-Forwarded-For", host)
	if header["Forwarded"] != nil {
		if strings.Contains(host, ":") {
			host = `"[` + host + `]"`
		}
		add("Forwarded", "for="+host)
	}
}

func (s *Service) forward(w http.ResponseWriter, r *http.Request, to *Forward) {
	timeouts := suspendTimeouts(w, r)
	defer timeouts.restart()
	ctx, forwarding := s.track(r.Context(), to, r.Header.Get("Upgrade") != "")
	defer forwarding.Done()
	var connected atomic.Bool
	ctx = httptrace.WithClientTrace(context.WithValue(ctx, connectedKey{}, &connected),
		&httptrace.ClientTrace{GotConn: func(httptrace.GotConnInfo) { connected.Store(true) }})
	r = r.WithContext(ctx)
	body := &watchedBody{ReadCloser: r.Body}
	if r.ContentLength != 0 {
		r.Body = body
	}
	proxy := httputil.ReverseProxy{
		Transport:     s.transport,
		FlushInterval: -1,
		Rewrite: func(p *httputil.ProxyRequest) {
			p.Out.URL.Scheme, p.Out.URL.Host = s.scheme(), to.Address
			if path := sentPath(r); !strings.HasPrefix(path, "//") {
				p.Out.URL.Opaque = path
			}
			// ReverseProxy has removed these, but the owner must see the request as it arrived.
			p.Out.URL.RawQuery = p.In.URL.RawQuery
			for _, name := range [...]string{"Forwarded", "X-Forwarded-For", "X-Forwarded-Host", "X-Forwarded-Proto"} {
				if values, ok := p.In.Header[name]; ok {
					p.Out.Header[name] = values
				}
			}
			appendCaller(p.Out.Header, r.RemoteAddr)
			// The server fills in this map when the body ends.
			p.Out.Trailer = p.In.Trailer
			p.Out.Header.Set(HeaderGeneration, to.Generation)
			p.Out.Header.Set(HeaderEpoch, to.Epoch)
			p.Out.Header.Set(HeaderHops, to.Hops)
		},
		ModifyResponse: func(response *http.Response) error {
			forwarding.Started()
			// The owner's outer middleware has set the same fields as this one's.
			clear(w.Header())
			if response.Header["Content-Type"] == nil {
				// Keeps the server from guessing one.
				w.Header()["Content-Type"] = nil
			}
			response.Header.Set(HeaderEpoch, to.Epoch)
			if r.ProtoMajor == 1 && r.ContentLength != 0 && !body.ended.Load() {
				// The owner responds while it reads. The server would discard the rest of the body to reuse the connection.
				_ = http.NewResponseController(w).EnableFullDuplex()
				response.Header.Set("Connection", "close")
			}
			return nil
		},
		ErrorHandler: func(w http.ResponseWriter, _ *http.Request, err error) {
			w.Header().Set(HeaderEpoch, to.Epoch)
			if ctx.Err() != nil {
				err = context.Cause(ctx)
			}
			if connected.Load() {
				http.Error(w, fmt.Sprintf("the owner %s did not respond (%v): the request may have been applied", to.Node, err), http.StatusBadGateway)
			} else {
				refuse(w, fmt.Errorf("cannot connect to the owner %s (%v): %w", to.Node, err, ErrUnavailable))
			}
		},
	}
	proxy.ServeHTTP(timeouts, r)
}

type watchedBody struct {
	io.ReadCloser
	ended atomic.Bool
}

func (b *watchedBody) Read(data []byte) (int, error) {
	// The transport reads once more after the end. By then the server may have closed the body, and that
	// error would cut the response short.
	if b.ended.Load() {
		return 0, io.EOF
	}
	n, err := b.ReadCloser.Read(data)
	if err == io.EOF {
		b.ended.Store(true)
	}
	return n, err
}
