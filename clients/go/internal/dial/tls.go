package dial

import (
	"cmp"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"slices"
	"sync"
	"time"

	"annulus.invalid/client/annulusv1"
)

// TLS holds the credentials for one cluster, and the revocations learned from it.
type TLS struct {
	caFile, certFile, keyFile string

	mu          sync.Mutex
	loaded      *material
	reloadError string
	revoked     *annulusv1.Revocations
	// peers holds the identity at the other end of each open connection.
	peers map[*trackedConn]string
}

type material struct {
	roots *x509.CertPool
	pair  tls.Certificate
}

// LoadTLS reads the PEM files.
func LoadTLS(caFile, certFile, keyFile string) (t *TLS, err error) {
	t = &TLS{caFile: caFile, certFile: certFile, keyFile: keyFile, peers: map[*trackedConn]string{}}
	if t.loaded, err = t.read(); err != nil {
		return nil, err
	}
	return t, nil
}

func (t *TLS) read() (*material, error) {
	var pem [3][]byte
	for i, file := range [][2]string{{"CA", t.caFile}, {"certificate", t.certFile}, {"key", t.keyFile}} {
		data, err := os.ReadFile(file[1])
		if failure, ok := errors.AsType[*fs.PathError](err); ok {
			// The path is left out, in case the caller passed the key itself.
			return nil, fmt.Errorf("TLS %s: %w; expected the path of a PEM file", file[0], failure.Err)
		}
		pem[i] = data
	}
	roots := x509.NewCertPool()
	if !roots.AppendCertsFromPEM(pem[0]) {
		return nil, fmt.Errorf("%s: expected CA certificates in PEM", t.caFile)
	}
	pair, err := tls.X509KeyPair(pem[1], pem[2])
	if err == nil {
		pair.Leaf, err = x509.ParseCertificate(pair.Certificate[0])
	}
	if err != nil {
		return nil, fmt.Errorf("%s, %s: expected a certificate and its unencrypted key: %w", t.certFile, t.keyFile, err)
	}
	if key, ok := pair.Leaf.PublicKey.(*ecdsa.PublicKey); ok && key.Curve == elliptic.P521() {
		return nil, fmt.Errorf("%s: the certificate has a P-521 key, which the servers do not support; "+
			"reissue it with an ECDSA (P-256, P-384), Ed25519 or RSA key", t.certFile)
	}
	return &material{roots: roots, pair: pair}, nil
}

// current returns the files' contents, or the last usable ones while a rotation is incomplete.
func (t *TLS) current(logger *slog.Logger) *material {
	t.mu.Lock()
	defer t.mu.Unlock()
	fresh, err := t.read()
	if err == nil && !fresh.valid() && t.loaded.valid() {
		err = fmt.Errorf("%s: the certificate has expired or is not yet valid", t.certFile)
	}
	if err == nil {
		t.loaded, t.reloadError = fresh, ""
	} else if err.Error() != t.reloadError {
		t.reloadError = err.Error()
		logger.Warn("cannot reload the TLS files, keeping the previous ones", "error", err)
	}
	return t.loaded
}

func (m *material) valid() bool {
	now := time.Now()
	return !now.Before(m.pair.Leaf.NotBefore) && !now.After(m.pair.Leaf.NotAfter)
}

// LearnRevocations adopts a list unless a newer one is known, and disconnects from the peers on it. It
// does nothing if t or list is nil.
func (t *TLS) LearnRevocations(list *annulusv1.Revocations) {
	if t == nil || list == nil {
		return
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	if IsOlder(list, t.revoked) {
		return
	}
	t.revoked = list
	for conn, identity := range t.peers {
		if slices.Contains(list.Identities, identity) {
			conn.Conn.Close()
		}
	}
}

// IsOlder orders lists by restore number, and then by version.
func IsOlder(list, other *annulusv1.Revocations) bool {
	return cmp.Or(cmp.Compare(list.GetHistory(), other.GetHistory()), cmp.Compare(list.GetVersion(), other.GetVersion())) < 0
}

// admit records the peer of a connection, unless it is revoked.
func (t *TLS) admit(conn *trackedConn, identity string, expires time.Time) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	if slices.Contains(t.revoked.GetIdentities(), identity) {
		return fmt.Errorf("the peer's identity %s is revoked", identity)
	}
	t.peers[conn] = identity
	conn.expiry = time.AfterFunc(time.Until(expires), func() { conn.Close() })
	return nil
}

func (t *TLS) forget(conn *trackedConn) {
	t.mu.Lock()
	defer t.mu.Unlock()
	delete(t.peers, conn)
	if conn.expiry != nil {
		conn.expiry.Stop()
	}
}
