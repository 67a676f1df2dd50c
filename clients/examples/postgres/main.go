// Notes stores each input line, "TENANT TEXT", as a note, and counts the tenant's notes.
package main

import (
	"bufio"
	"cmp"
	"context"
	"fmt"
	"log"
	"os"
	"strconv"
	"strings"

	"github.com/jackc/pgx/v5"

	annulus "annulus.invalid/client"
	"annulus.invalid/client/postgres"
)

func addNote(ctx context.Context, shards *postgres.Shards, tenant int64, text string) (count int, err error) {
	err = shards.Transact(ctx, tenant, func(tx pgx.Tx) error {
		if _, err := tx.Exec(ctx, "INSERT INTO notes (tenant_id, body) VALUES ($1, $2)", tenant, text); err != nil {
			return err
		}
		return tx.QueryRow(ctx, "SELECT count(*) FROM notes WHERE tenant_id = $1", tenant).Scan(&count)
	})
	return count, err
}

func main() {
	servers := cmp.Or(os.Getenv("ANNULUS_ENDPOINTS"), "127.0.0.1:7001")
	ring, err := annulus.New(annulus.Config{Ring: "shards", Endpoints: strings.Split(servers, ",")})
	if err != nil {
		log.Fatal(err)
	}
	defer ring.Close()
	shards, err := postgres.New(ring, postgres.Config{}) // The PG variables name the database and the user.
	if err != nil {
		log.Fatal(err)
	}
	defer shards.Close()
	lines := bufio.NewScanner(os.Stdin)
	for lines.Scan() {
		id, text, _ := strings.Cut(lines.Text(), " ")
		tenant, err := strconv.ParseInt(id, 10, 64)
		if err != nil {
			log.Fatal(err)
		}
		count, err := addNote(context.Background(), shards, tenant, text)
		if err != nil {
			log.Fatal(err)
		}
		fmt.Printf("tenant %d has %d notes\n", tenant, count)
	}
	if err := lines.Err(); err != nil {
		log.Fatal(err)
	}
}
