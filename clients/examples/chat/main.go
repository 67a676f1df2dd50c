// Command chat serves chat rooms that move between nodes with their history. Usage: chat PORT
package main

import (
	"context"
	_ "embed"
	"encoding/json"
	"errors"
	"log"
	"net/http"
	"os"
	"os/signal"
	"slices"
	"strconv"
	"sync"
	"syscall"
	"time"

	"annulus.invalid/client/exclusive"
	"github.com/coder/websocket"
	"github.com/coder/websocket/wsjson"
)

type message struct {
	ID   string `json:"id"`
	Text string `json:"text"`
	Term uint64 `json:"term"`
}

var (
	//go:embed index.html
	page  []byte
	mu    sync.Mutex
	slots = map[int]map[string][]message{} // Each room's history, by slot.
	// members has a channel for each connection of a room, which wakes its writer.
	members = map[string]map[*websocket.Conn]chan struct{}{}
)

func locked(f func()) error {
	mu.Lock()
	defer mu.Unlock()
	f()
	return nil
}

func post(owned exclusive.Ownership, room string, m message) {
	history := slots[owned.Slot][room]
	if slices.ContainsFunc(history, func(old message) bool { return old.ID == m.ID }) {
		return
	}
	if slots[owned.Slot] == nil {
		slots[owned.Slot] = map[string][]message{}
	}
	slots[owned.Slot][room] = append(history, message{m.ID, m.Text, owned.Term})
	for _, wake := range members[room] {
		select {
		case wake <- struct{}{}:
		default:
		}
	}
}

func chat(w http.ResponseWriter, r *http.Request) {
	ctx, room := r.Context(), r.URL.Query().Get("room")
	owned, ok := exclusive.FromContext(ctx)
	sent, err := strconv.ParseUint(r.URL.Query().Get("after"), 10, 31)
	if !ok || err != nil {
		http.Error(w, "expected /ws?room=NAME&after=COUNT", http.StatusBadRequest)
		return
	}
	conn, err := websocket.Accept(w, r, nil)
	if err != nil {
		return
	}
	defer conn.CloseNow()
	defer context.AfterFunc(exclusive.Leaving(ctx), func() { conn.Close(websocket.StatusServiceRestart, "") })()
	wake := make(chan struct{}, 1)
	wake <- struct{}{}
	locked(func() {
		if members[room] == nil {
			members[room] = map[*websocket.Conn]chan struct{}{}
		}
		members[room][conn] = wake
	})
	defer locked(func() { delete(members[room], conn); close(wake) })
	go func() {
		for range wake {
			var history []message
			locked(func() { history = slots[owned.Slot][room] })
			for ; int(sent) < len(history) && wsjson.Write(ctx, conn, history[sent]) == nil; sent++ {
			}
		}
	}()
	for m := (message{}); wsjson.Read(ctx, conn, &m) == nil; m = (message{}) {
		locked(func() { post(owned, room, m) })
	}
}

func main() {
	service, err := exclusive.NewWith(exclusive.Options{
		Export: func(_ context.Context, slot int) (data []byte, err error) {
			locked(func() {
				if slots[slot] != nil {
					data, err = json.Marshal(slots[slot])
				}
			})
			return data, err
		},
		Import: func(_ context.Context, slot int, data []byte) error {
			var rooms map[string][]message
			return errors.Join(json.Unmarshal(data, &rooms), locked(func() { slots[slot] = rooms }))
		},
		Drop: func(_ context.Context, slot int) error { return locked(func() { delete(slots, slot) }) },
	}, exclusive.WithGrace(2*time.Second))
	if err != nil || len(os.Args) != 2 {
		log.Fatal("usage: chat PORT")
	}
	http.HandleFunc("/{$}", func(w http.ResponseWriter, _ *http.Request) { w.Write(page) })
	http.HandleFunc("/ws", chat)
	key := func(r *http.Request) (string, bool) { return r.URL.Query().Get("room"), r.URL.Query().Has("room") }
	go func() {
		log.Fatal(http.ListenAndServe("127.0.0.1:"+os.Args[1], service.Handler(key, http.DefaultServeMux)))
	}()
	signaled, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM, os.Interrupt)
	<-signaled.Done()
	stop() // A second signal ends the process.
	if err := service.Shutdown(context.Background()); err != nil {
		log.Fatal(err)
	}
}
