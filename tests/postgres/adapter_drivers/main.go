// Driver runs the pgx adapter for ../adapter_driver.py, which describes the protocol.
package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"

	annulus "annulus.invalid/client"
	"annulus.invalid/client/postgres"
)

type object = map[string]any

type request struct {
	Call, SQL string
	Tenant    any
	Tenants   []any
	Options   struct {
		Isolation          pgx.TxIsoLevel
		ReadOnly, Filtered bool
	}
}

var (
	ctx    = context.Background()
	input  = json.NewDecoder(os.Stdin)
	lastTx pgx.Tx
	thrown error
)

var kinds = map[error]string{
	annulus.ErrUnavailable:      "unavailable",
	annulus.ErrOutcomeUnknown:   "unknown",
	postgres.ErrInvalidTenant:   "invalid-tenant",
	postgres.ErrSlotMismatch:    "slot-mismatch",
	postgres.ErrInsecureSecrets: "insecure-secrets",
	postgres.ErrNoGuard:         "no-guard",
	postgres.ErrNotEnforced:     "not-enforced",
	postgres.ErrClosed:          "closed",
	pgx.ErrTxCommitRollback:     "rolled-back",
	pgx.ErrTxClosed:             "ended",
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func write(reply object) { check(json.NewEncoder(os.Stdout).Encode(reply)) }

func reply(rows [][]any, err error) {
	if err == nil {
		write(object{"rows": append([][]any{}, rows...)})
		return
	}
	kind, sqlstate := "other", ""
	if cause, ok := errors.AsType[*pgconn.PgError](err); ok {
		kind, sqlstate = "database", cause.Code
	}
	for target, name := range kinds {
		if errors.Is(err, target) {
			kind = name
		}
	}
	if err == thrown {
		kind = "own"
	}
	write(object{"error": kind, "sqlstate": sqlstate, "message": err.Error()})
}

func values(row pgx.CollectableRow) ([]any, error) { return row.Values() }

func query(tx pgx.Tx, sql string) ([][]any, error) {
	rows, err := tx.Query(ctx, sql)
	if err != nil {
		return nil, err
	}
	return pgx.CollectRows(rows, values)
}

func work(tx pgx.Tx, visit postgres.Visit) error {
	lastTx = tx
	write(object{"entered": object{"node": visit.Node, "slots": append([]int{}, visit.Slots...)}})
	failure := errors.New("the application failed")
	for {
		var step request
		check(input.Decode(&step))
		switch step.Call {
		case "return":
			return nil
		case "throw":
			thrown = failure
			return failure
		}
		rows, err := query(tx, step.SQL)
		failure = cmp.Or(err, failure)
		reply(rows, err)
	}
}

// typed turns JSON's numbers back into integers.
func typed(tenant any) any {
	if number, ok := tenant.(float64); ok {
		return int64(number)
	}
	return tenant
}

// queryAll uses each of the three forms of a single statement, by the statement's first word.
func queryAll(shards *postgres.Shards, tenants []any, sql string) ([][]any, error) {
	results, failures := make([][][]any, len(tenants)), make([]error, len(tenants))
	var queries sync.WaitGroup
	for i, tenant := range tenants {
		queries.Go(func() {
			tenant := typed(tenant)
			switch text := fmt.Sprint(tenant); {
			case strings.HasPrefix(sql, "INSERT"):
				_, failures[i] = shards.Exec(ctx, tenant, sql, text)
			case strings.HasPrefix(sql, "SELECT count"):
				var count int
				failures[i] = shards.QueryRow(ctx, tenant, sql, text).Scan(&count)
				results[i] = [][]any{{count}}
			default:
				results[i], failures[i] = postgres.Query(ctx, shards, tenant, values, sql, text)
			}
		})
	}
	queries.Wait()
	return slices.Concat(results...), cmp.Or(failures...)
}

func perform(shards *postgres.Shards, r request) ([][]any, error) {
	options := pgx.TxOptions{IsoLevel: r.Options.Isolation}
	if r.Options.ReadOnly {
		options.AccessMode = pgx.ReadOnly
	}
	switch r.Call {
	case "transaction":
		return nil, shards.TransactWith(ctx, typed(r.Tenant), options, func(tx pgx.Tx) error { return work(tx, postgres.Visit{}) })
	case "each":
		return nil, shards.EachShard(ctx, postgres.VisitOptions{TxOptions: options, Filtered: r.Options.Filtered}, work)
	case "query":
		return queryAll(shards, r.Tenants, r.SQL)
	case "sql":
		return query(lastTx, r.SQL)
	}
	shards.Close()
	return nil, nil
}

func main() {
	var settings struct {
		Endpoints, URL         string
		Addresses              map[string]string
		OpenTimeoutMs, Modulus int
		TextTenants            bool
		InsecureSecrets        bool
	}
	check(json.Unmarshal([]byte(os.Args[1]), &settings))
	var ring *annulus.Client
	if settings.Endpoints != "" {
		var err error
		ring, err = annulus.New(annulus.Config{Ring: "shards", Endpoints: strings.Split(settings.Endpoints, ",")})
		check(err)
		defer ring.Close()
	}
	shards, err := postgres.New(ring, postgres.Config{
		ConnString: settings.URL,
		Configure: func(config *pgxpool.Config) {
			config.MaxConns = 4
			if len(settings.Addresses) > 0 {
				config.ConnConfig.DefaultQueryExecMode = pgx.QueryExecModeExec
			}
		},
		Address:         func(node, address string) string { return cmp.Or(settings.Addresses[node+" "+address], address) },
		OpenTimeout:     time.Duration(settings.OpenTimeoutMs) * time.Millisecond,
		Modulus:         settings.Modulus,
		TextTenants:     settings.TextTenants,
		InsecureSecrets: settings.InsecureSecrets,
	})
	check(err)
	defer shards.Close()
	for input.More() {
		var next request
		check(input.Decode(&next))
		thrown = nil
		reply(perform(shards, next))
	}
}
