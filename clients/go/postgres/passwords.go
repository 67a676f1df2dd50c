package postgres

import (
	"context"
	"fmt"
	"net"
	"os"
	"regexp"
	"slices"

	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"
)

var sslModeKey = regexp.MustCompile(`(^|[\s?&])sslmode\s*=`)

// protectPassword makes the pool refuse other hosts if it has a password, but only the default sslmode. It reads
// config at each connection, so a later change to the password, TLS or the dialer counts.
func protectPassword(config *pgxpool.Config, shard string) {
	if sslModeKey.MatchString(config.ConnString()) || os.Getenv("PGSSLMODE") != "" {
		return
	}
	login, dial := config.ConnConfig, config.ConnConfig.DialFunc
	login.DialFunc = func(ctx context.Context, network, address string) (net.Conn, error) {
		conn, err := dial(ctx, network, address)
		mayHavePassword := login.Password != "" || config.BeforeConnect != nil
		allowsPlaintext := slices.ContainsFunc(login.Fallbacks, func(fallback *pgconn.FallbackConfig) bool {
			return fallback.TLSConfig == nil
		})
		if err != nil || !mayHavePassword || !allowsPlaintext || staysOnHost(conn) {
			return conn, err
		}
		_ = conn.Close()
		return nil, fmt.Errorf("%w: %s is on another host; set sslmode=verify-full, or Config.InsecureSecrets", ErrInsecureSecrets, shard)
	}
}

func staysOnHost(conn net.Conn) bool {
	remote, isTCP := conn.RemoteAddr().(*net.TCPAddr)
	local, _ := conn.LocalAddr().(*net.TCPAddr)
	return !isTCP || remote.IP.IsLoopback() || local != nil && remote.IP.Equal(local.IP)
}
