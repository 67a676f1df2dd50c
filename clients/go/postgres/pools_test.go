package postgres

import (
	"testing"

	"github.com/jackc/pgx/v5/pgconn"
)

func TestTheShardsAddressReplacesThatOfTheConnectionString(t *testing.T) {
	for _, connString := range []string{
		"host=a.invalid,b.invalid port=1 dbname=app sslmode=verify-full",
		"postgres://me@a.invalid:1/app?sslmode=verify-full",
		"postgresql:///app?host=a.invalid&port=1&sslmode=verify-full",
	} {
		replaced, err := withAddress(connString, "[::1]:6402")
		if err != nil {
			t.Fatal(err)
		}
		config, err := pgconn.ParseConfig(replaced)
		if err != nil {
			t.Fatal(err)
		}
		if config.Host != "::1" || config.Port != 6402 || config.Database != "app" ||
			config.TLSConfig.ServerName != "::1" || len(config.Fallbacks) > 0 {
			t.Errorf("%s gave %+v", replaced, config)
		}
	}
}
