// Command counter counts requests per key on an exclusive ring. Usage: counter PORT
//
// POST / increments the counter named by the X-Key header, and GET / reads it. X-Sleep-Ms delays the request.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"log"
	"net/http"
	"os"
	"strconv"
	"sync"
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
		ms, _ := strconv.Atoi(r.Header.Get("X-Sleep-Ms"))
		time.Sleep(time.Duration(min(max(ms, 0), 30000)) * time.Millisecond)
		n := count(owned.Slot, r.Header.Get("X-Key"), r.Method == http.MethodPost)
		w.Header().Set("Content-Type", "application/json")
		fmt.Fprintf(w, `{"count": %d, "port": %d, "generation": "%d", "term": "%d"}`+"\n", n, port, owned.Generation, owned.Term)
	}))
	log.Fatal(http.ListenAndServe(fmt.Sprintf("127.0.0.1:%d", port), handler))
}
