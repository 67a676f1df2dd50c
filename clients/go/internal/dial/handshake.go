package dial

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/credentials"

	"annulus.invalid/client/internal/snapshot"
)

// handshaker is TLS with the files' current contents and a check of the peer's identity.
type handshaker struct {
	credentials.TransportCredentials
	dialer Dialer
}

func newHandshaker(d Dialer) credentials.TransportCredentials {
	return handshaker{credentials.NewTLS(nil), d}
}

func (h handshaker) Clone() credentials.TransportCredentials { return newHandshaker(h.dialer) }

func (h handshaker) ClientHandshake(ctx context.Context, authority string, raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	t := h.dialer.TLS
	files, conn := t.current(h.dialer.Logger), &trackedConn{Conn: raw, owner: t}
	secure, info, err := credentials.NewTLS(&tls.Config{
		MinVersion: tls.VersionTLS13,
		RootCAs:    files.roots,
		// Always send the certificate, so that the peer's alert says what is wrong with it.
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &files.pair, nil },
		VerifyConnection: func(state tls.ConnectionState) error {
			identity, err := h.dialer.identify(state.PeerCertificates[0])
			if err != nil {
				return err
			}
			first := slices.MinFunc(state.VerifiedChains[0], func(a, b *x509.Certificate) int {
				return a.NotAfter.Compare(b.NotAfter)
			})
			return t.admit(conn, identity, first.NotAfter)
		},
	}).ClientHandshake(ctx, authority, conn)
	if err != nil {
		conn.Close()
	}
	if _, plaintext := errors.AsType[tls.RecordHeaderError](err); plaintext {
		err = fmt.Errorf("the peer does not use TLS: %w", err)
	}
	return secure, info, err
}

// identify checks the URI annulus://ROLE/NAME[?ring=A&ring=B] of a certificate, and returns ROLE/NAME.
func (d Dialer) identify(certificate *x509.Certificate) (string, error) {
	var uris []string
	for _, uri := range certificate.URIs {
		if rest, found := strings.CutPrefix(uri.String(), "annulus://"); found {
			uris = append(uris, rest)
		}
	}
	if len(uris) != 1 {
		return "", fmt.Errorf("the peer's certificate has %d Annulus identities, expected one", len(uris))
	}
	identity, query, limited := strings.Cut(uris[0], "?")
	role, name, _ := strings.Cut(identity, "/")
	parameters := strings.Split(query, "&")
	unknown := func(parameter string) bool { return !strings.HasPrefix(parameter, "ring=") }
	switch {
	case !snapshot.ValidName(name) || limited && slices.ContainsFunc(parameters, unknown):
		return "", fmt.Errorf("the peer's identity %q is not ROLE/NAME[?ring=A&ring=B]", uris[0])
	case !slices.Contains(d.Roles, role):
		return "", fmt.Errorf("wrong role: the peer's certificate is for %s, expected role %s", identity, strings.Join(d.Roles, " or "))
	case limited && d.Ring != "" && !slices.Contains(parameters, "ring="+d.Ring):
		return "", fmt.Errorf("the certificate of %s does not cover ring %s", identity, d.Ring)
	}
	return identity, nil
}

// A trackedConn is closed when its peer is revoked or its peer's certificate expires.
type trackedConn struct {
	net.Conn
	owner *TLS
	// expiry is guarded by the owner's mutex.
	expiry *time.Timer
}

func (c *trackedConn) Close() error {
	c.owner.forget(c)
	return c.Conn.Close()
}
