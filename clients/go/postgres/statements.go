package postgres

import (
	"context"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
)

// Exec runs one statement in a transaction of its own, and fails as [Shards.Transact] does.
func (s *Shards) Exec(ctx context.Context, tenant any, sql string, args ...any) (tag pgconn.CommandTag, err error) {
	err = s.Transact(ctx, tenant, func(tx pgx.Tx) error {
		tag, err = tx.Exec(ctx, sql, args...)
		return err
	})
	return tag, err
}

// QueryRow is [Shards.Exec] for a statement that returns a row. The statement runs when Scan is called,
// and any error of Scan, including [pgx.ErrNoRows], rolls it back.
func (s *Shards) QueryRow(ctx context.Context, tenant any, sql string, args ...any) pgx.Row {
	return scanFunc(func(dest ...any) error {
		return s.Transact(ctx, tenant, func(tx pgx.Tx) error { return tx.QueryRow(ctx, sql, args...).Scan(dest...) })
	})
}

type scanFunc func(dest ...any) error

func (f scanFunc) Scan(dest ...any) error { return f(dest...) }

// Query is [Shards.Exec] for a statement that returns rows. It converts each with rowTo, such as
// [pgx.RowToStructByName], and returns them once the transaction has committed.
func Query[T any](ctx context.Context, s *Shards, tenant any, rowTo pgx.RowToFunc[T], sql string, args ...any) ([]T, error) {
	var collected []T
	err := s.Transact(ctx, tenant, func(tx pgx.Tx) error {
		rows, err := tx.Query(ctx, sql, args...)
		if err == nil {
			collected, err = pgx.CollectRows(rows, rowTo)
		}
		return err
	})
	if err != nil {
		return nil, err
	}
	return collected, nil
}
