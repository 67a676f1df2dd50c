package exclusive

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/http/httptest"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"
)

type fields = map[string]any

const hookSecret = "test-secret"

func TestMain(m *testing.M) {
	if err := os.Setenv("ANNULUS_HOOK_SECRET", hookSecret); err != nil {
		panic(err)
	}
	m.Run()
}

func hookRequest(method, path, body string) *http.Request {
	r := httptest.NewRequest(method, path, strings.NewReader(body))
	r.Header.Set(headerSecret, hookSecret)
	return r
}

// node is a service on a ring of 128 slots, with a manual clock. The test plays its sidecar.
type node struct {
	*Service
	t        *testing.T
	name, id string
	server   *httptest.Server
	handler  http.Handler
	ms       atomic.Int64

	mu    sync.Mutex
	state map[int]string
	log   []string
	// before runs at the start of each callback.
	before func(call string) error
}

// The XXH3 of the empty key starts with 0x2d, whose top 7 bits are 22.
const key, keySlot = "", 22

func start(t *testing.T, name string, app http.HandlerFunc) *node {
	n := &node{t: t, name: name, state: map[int]string{}}
	run := func(name string, slot int, f func()) error {
		call := fmt.Sprint(name, " ", slot)
		n.mu.Lock()
		before := n.before
		n.mu.Unlock()
		if before != nil {
			if err := before(call); err != nil {
				return err
			}
		}
		n.mu.Lock()
		defer n.mu.Unlock()
		n.log = append(n.log, call)
		f()
		return nil
	}
	var err error
	n.Service, err = New(Options{
		Export: func(_ context.Context, slot int) (data []byte, err error) {
			err = run("export", slot, func() { data = []byte(n.state[slot]) })
			return data, err
		},
		Import: func(_ context.Context, slot int, data []byte) error {
			return run("import", slot, func() { n.state[slot] += string(data) })
		},
		Drop: func(_ context.Context, slot int) error {
			return run("drop", slot, func() { delete(n.state, slot) })
		},
	})
	if err != nil {
		t.Fatal(err)
	}
	n.clock = func() time.Duration { return time.Duration(n.ms.Load()) * time.Millisecond }
	if app == nil {
		app = func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, name) }
	}
	n.handler = n.Handler(func(r *http.Request) (string, bool) { return key, r.URL.Path != "/health" }, app)
	n.server = httptest.NewServer(n.handler)
	t.Cleanup(n.server.Close)
	n.attachWith(nil)
	n.grant(0, 1000)
	return n
}

func startOwner(t *testing.T, name string, app http.HandlerFunc) *node {
	n := start(t, name, app)
	n.want(200, "gained", nil)
	return n
}

// body returns a hook's body for keySlot in term 5, with the given changes.
func (n *node) body(changes fields) string {
	body := fields{"session": n.id, "ring": "r", "node": n.name, "generation": "1", "epoch": "7", "hash": "xxh3-64",
		"seed": "0", "slot_bits": 7, "slots": []int{keySlot}, "terms": []string{"5"}, "unknown": true}
	maps.Copy(body, changes)
	encoded, _ := json.Marshal(body)
	return string(encoded)
}

func (n *node) post(hook, body string) *httptest.ResponseRecorder {
	w := httptest.NewRecorder()
	n.handler.ServeHTTP(w, hookRequest("POST", "/annulus/"+hook, body))
	return w
}

func (n *node) want(status int, hook string, changes fields) string {
	n.t.Helper()
	w := n.post(hook, n.body(changes))
	if w.Code != status {
		n.t.Fatalf("%s %v: got %d %q, want %d", hook, changes, w.Code, w.Body, status)
	}
	return w.Body.String()
}

// begin runs a hook in the background, and delivers its status.
func (n *node) begin(hook string, changes fields) <-chan int {
	body := n.body(changes)
	return background(func() int { return n.post(hook, body).Code })
}

func field(body, name string) any {
	var decoded fields
	_ = json.Unmarshal([]byte(body), &decoded)
	return decoded[name]
}

var noSlots = fields{"slots": []int{}, "terms": []string{}}

func (n *node) attachWith(changes fields) {
	n.t.Helper()
	n.id = field(n.want(200, "attach", changes), "session").(string)
}

func (n *node) grant(asked, length int) {
	n.t.Helper()
	n.want(200, "lease", fields{"instance": n.instance, "asked_ms": asked, "lease_ms": length})
}

func (n *node) address() string { return n.server.Listener.Addr().String() }

func (n *node) routeTo(owner, address string, generation, epoch int) {
	n.t.Helper()
	n.want(200, "routes", fields{"generation": strconv.Itoa(generation), "epoch": strconv.Itoa(epoch),
		"owners": make([]int, 128), "nodes": []peer{{owner, address}}})
}

func (n *node) asSource(cursor any) fields {
	return fields{"source": peer{n.name, n.address()}, "cursor": cursor}
}

func (n *node) set(slot int, value string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.state[slot] = value
}

func (n *node) get(slot int) string {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.state[slot]
}

func (n *node) intercept(before func(call string) error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.before = before
}

// wantCalls checks and clears the log of callbacks.
func (n *node) wantCalls(want ...string) {
	n.t.Helper()
	n.mu.Lock()
	defer n.mu.Unlock()
	if !slices.Equal(n.log, want) {
		n.t.Fatalf("callbacks: got %q, want %q", n.log, want)
	}
	n.log = nil
}

func (n *node) admit() *Admission {
	n.t.Helper()
	admission, _, err := n.Admit(n.t.Context(), key, nil)
	if admission == nil {
		n.t.Fatalf("not admitted: %v", err)
	}
	return admission
}

// holds reports whether a request with these headers would wait.
func (n *node) holds(pairs ...string) bool {
	ctx, cancel := context.WithCancel(context.Background())
	cancel()
	admission, _, err := n.Admit(ctx, key, header(pairs...).Get)
	if admission != nil {
		admission.Done()
	}
	return errors.Is(err, context.Canceled)
}

func (n *node) awaitDraining() {
	n.t.Helper()
	slot := &n.table.Load().slots[keySlot]
	await(n.t, func() (waiting bool) {
		slot.locked(func() { waiting = slot.changed != nil })
		return waiting
	})
}

func header(pairs ...string) http.Header {
	h := http.Header{}
	for pair := range slices.Chunk(pairs, 2) {
		h.Add(pair[0], pair[1])
	}
	return h
}

type result struct {
	status          int
	header, trailer http.Header
	body            string
	err             error
}

func send(r *http.Request) result {
	r.Close = true
	response, err := http.DefaultTransport.RoundTrip(r)
	if err != nil {
		return result{err: err}
	}
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	return result{response.StatusCode, response.Header, response.Trailer, string(body), err}
}

func (n *node) request(path string, pairs ...string) result {
	r, _ := http.NewRequest("GET", n.server.URL+path, nil)
	r.Header = header(pairs...)
	return send(r)
}

func background[T any](f func() T) <-chan T {
	done := make(chan T, 1)
	go func() { done <- f() }()
	return done
}

func receive[T any](t *testing.T, c <-chan T) T {
	t.Helper()
	select {
	case value := <-c:
		return value
	case <-time.After(5 * time.Second):
		t.Fatal("nothing arrived")
		panic("unreachable")
	}
}

func await(t *testing.T, condition func() bool) {
	t.Helper()
	for deadline := time.Now().Add(5 * time.Second); !condition(); time.Sleep(time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatal("the condition never held")
		}
	}
}

func equal[T comparable](t *testing.T, got, want T) {
	t.Helper()
	if got != want {
		t.Fatalf("got %v, want %v", got, want)
	}
}

// gate stops a handler or a callback until the test opens it, or ends.
type gate struct {
	reached chan struct{}
	opened  <-chan struct{}
	open    func()
}

func newGate(t *testing.T) gate {
	ctx, open := context.WithCancel(t.Context())
	return gate{make(chan struct{}, 256), ctx.Done(), open}
}

func (g gate) wait() {
	g.reached <- struct{}{}
	<-g.opened
}
