// Usage: go-redis URL
//
// Uses go-redis for strings, a pipeline of counters, a transaction across slots and a script.
// Prints its name after each round.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"reflect"
	"time"

	"github.com/redis/go-redis/v9"
)

const pause = 100 * time.Millisecond

var appendScript = redis.NewScript(`return redis.call("APPEND", KEYS[1], ARGV[1])`)

type command[T any] interface {
	Result() (T, error)
}

func expect[T any](cmd command[T], want T) {
	if got, err := cmd.Result(); err != nil || !reflect.DeepEqual(got, want) {
		log.Fatalf("%v, expected %v", cmd, want)
	}
}

func round(ctx context.Context, client *redis.Client, n int64) error {
	pipeline := client.Pipeline()
	var counts []*redis.IntCmd
	for index := range 16 {
		counts = append(counts, pipeline.Incr(ctx, fmt.Sprint("go-redis:counter:", index)))
	}
	if _, err := pipeline.Exec(ctx); err != nil {
		return err
	}
	for _, count := range counts {
		expect(count, n)
	}

	text, fields := fmt.Sprintf("go-redis:%d:a", n), fmt.Sprintf("go-redis:%d:b", n)
	expect(client.Set(ctx, text, "value", time.Minute), "OK")
	expect(appendScript.Run(ctx, client, []string{text}, "s"), any(int64(6)))
	transaction := client.TxPipeline()
	value, sum := transaction.Get(ctx, text), transaction.HIncrBy(ctx, fields, "n", n)
	if _, err := transaction.Exec(ctx); err != nil {
		return err
	}
	expect(value, "values")
	expect(sum, n)
	expect(client.HGetAll(ctx, fields), map[string]string{"n": fmt.Sprint(n)})
	expect(client.Del(ctx, text, fields), 2)
	expect(client.MGet(ctx, text, fields), []any{nil, nil})
	return nil
}

func main() {
	options, err := redis.ParseURL(os.Args[1])
	if err != nil {
		log.Fatal(err)
	}
	client := redis.NewClient(options)
	for n := int64(1); ; n++ {
		if err := round(context.Background(), client, n); err != nil {
			log.Fatal(err)
		}
		fmt.Println("go-redis")
		time.Sleep(pause)
	}
}
