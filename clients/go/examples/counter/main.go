// Command counter counts requests per key on an exclusive ring. Usage: counter PORT
//
// POST / increments the counter named by the X-Key header, and GET / reads it. X-Sleep-Ms delays the request,
// and X-Stream-Ms the body of its response.
// It listens on COUNTER_HOST, by default 127.0.0.1, and hands its slots over on SIGTERM.
package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"net"
	"net/http"
	"os"
	"os/signal"
	"strconv"
	"sync"
	"syscall"
	"time"

	"annulus.invalid/client/exclusive"
)

var (
	mu    sync.Mutex
	slots = map[int]map[string]int64{} // By slot, so that a handover touches only the slots that move.
)

func exportSlot(_ context.Context, slot int) ([]byte, error) {
	mu.Lock()
	defer mu.Unlock()
	if len(slots[slot]) == 0 {
		return nil, nil
	}
	return json.Marshal(slots[slot])
}

func importSlot(_ context.Context, slot int, data []byte) error {
	var counts map[string]int64
	if err := json.Unmarshal(data, &counts); err != nil {
		return err
	}
	mu.Lock()
	defer mu.Unlock()
	slots[slot] = counts
	return nil
}

func dropSlot(_ context.Context, slot int) error {
	mu.Lock()
	defer mu.Unlock()
	delete(slots, slot)
	return nil
}

func count(slot int, key string, increment bool) int64 {
	mu.Lock()
	defer mu.Unlock()
	if increment {
		if slots[slot] == nil {
			slots[slot] = map[string]int64{}
		}
		slots[slot][key]++
	}
	return slots[slot][key]
}

func delay(milliseconds string) {
	ms, _ := strconv.Atoi(milliseconds)
	time.Sleep(time.Duration(min(max(ms, 0), 30000)) * time.Millisecond)
}

func main() {
	port, err := strconv.ParseUint(os.Args[len(os.Args)-1], 10, 16)
	if len(os.Args) != 2 || err != nil {
		log.Fatal("usage: counter PORT")
	}
	service, err := exclusive.New(exclusive.Options{Export: exportSlot, Import: importSlot, Drop: dropSlot})
	if err != nil {
		log.Fatal(err)
	}
	handler := service.Handler(exclusive.HeaderKey("X-Key"), http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		owned, ok := exclusive.FromContext(r.Context())
		if !ok {
			http.Error(w, "the X-Key header is missing", http.StatusBadRequest)
			return
		}
		delay(r.Header.Get("X-Sleep-Ms"))
		n := count(owned.Slot, r.Header.Get("X-Key"), r.Method == http.MethodPost)
		w.Header().Set("Content-Type", "application/json")
		if ms := r.Header.Get("X-Stream-Ms"); ms != "" {
			http.NewResponseController(w).Flush()
			delay(ms)
		}
		fmt.Fprintf(w, `{"count": %d, "port": %d, "generation": "%d", "term": "%d"}`+"\n", n, port, owned.Generation, owned.Term)
	}))
	server := &http.Server{Addr: net.JoinHostPort(cmp.Or(os.Getenv("COUNTER_HOST"), "127.0.0.1"), fmt.Sprint(port)), Handler: handler}
	signaled, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM, os.Interrupt)
	go func() {
		if err := server.ListenAndServe(); err != http.ErrServerClosed {
			log.Fatal(err)
		}
	}()
	<-signaled.Done()
	stop() // A second signal ends the process.
	err = service.Shutdown(context.Background())
	if err = errors.Join(err, server.Shutdown(context.Background())); err != nil {
		log.Fatal(err)
	}
}
