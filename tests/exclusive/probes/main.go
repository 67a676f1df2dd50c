// The Go service of test_connections.py, which says what it must do. It is also the owner in test_forwarding.py.
package main

import (
	"context"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"os/signal"
	"strconv"
	"strings"
	"syscall"
	"time"

	"annulus.invalid/client/exclusive"
	"github.com/coder/websocket"
)

const cleanUp = 300 * time.Millisecond

func note(event string, owned exclusive.Ownership) { fmt.Println(event, owned.Slot, owned.Term) }

func ended(r *http.Request) {
	time.Sleep(cleanUp)
	owned, _ := exclusive.FromContext(r.Context())
	note("ended", owned)
}

func leaving(r *http.Request) context.Context {
	if r.Header.Get("X-Polite") != "" {
		return exclusive.Leaving(r.Context())
	}
	return context.Background()
}

func events(w http.ResponseWriter, r *http.Request) {
	defer ended(r)
	io.WriteString(w, "open\n")
	w.(http.Flusher).Flush()
	select {
	case <-r.Context().Done():
	case <-leaving(r).Done():
		io.WriteString(w, "bye\n")
	}
}

func echo(w http.ResponseWriter, r *http.Request) {
	if r.URL.Query().Has("deny") {
		http.Error(w, "members only", http.StatusUnauthorized)
		return
	}
	w.Header().Set("Set-Cookie", "a=b")
	conn, err := websocket.Accept(w, r, &websocket.AcceptOptions{Subprotocols: []string{"chat"}})
	if err != nil {
		return
	}
	conn.SetReadLimit(-1)
	defer ended(r)
	defer conn.CloseNow()
	context.AfterFunc(leaving(r), func() { conn.Close(websocket.StatusServiceRestart, "") })
	for {
		kind, data, err := conn.Read(context.Background())
		if closed, ok := errors.AsType[websocket.CloseError](err); ok {
			fmt.Println("closed", int(closed.Code), closed.Reason)
		}
		if err != nil {
			return
		} else if string(data) == "close" {
			conn.Close(4001, "asked")
		} else {
			conn.Write(context.Background(), kind, data)
		}
	}
}

func seen(w http.ResponseWriter, r *http.Request) {
	body, _ := io.ReadAll(r.Body)
	json.NewEncoder(w).Encode(map[string]any{"method": r.Method, "target": r.RequestURI, "host": r.Host, "headers": r.Header,
		"body": fmt.Sprintf("%x", sha256.Sum256(body)), "trailers": r.Trailer})
}

func respond(w http.ResponseWriter, r *http.Request) {
	switch kind := r.PathValue("kind"); kind {
	case "cookies":
		for i := range 6 {
			w.Header().Add("Set-Cookie", fmt.Sprintf("c%d=%s", i, strings.Repeat("v", 3500)))
		}
	case "fields":
		for i := range 120 {
			w.Header().Add("X-Field", strconv.Itoa(i))
		}
	case "trailer":
		w.Header().Set("Trailer", "X-Result")
		io.WriteString(w, "body")
		w.Header().Set("X-Result", "failed")
	case "untyped":
		w.Header()["Content-Type"] = nil
		io.WriteString(w, "<html>")
	case "encoded":
		w.Header().Set("Content-Encoding", "gzip")
		io.WriteString(w, "not gzip")
	case "large":
		io.WriteString(w, strings.Repeat("0123456789", 300_000))
	case "broken":
		io.WriteString(w, "part")
		w.(http.Flusher).Flush()
		time.Sleep(100 * time.Millisecond)
		panic(http.ErrAbortHandler)
	default:
		status, _ := strconv.Atoi(kind)
		w.Header().Set("Location", "/elsewhere")
		w.WriteHeader(status)
		io.WriteString(w, "text")
	}
}

func key(r *http.Request) (string, bool) {
	if r.URL.Path != "/json" {
		return exclusive.HeaderKey("X-Key")(r)
	}
	var body struct{ Key string }
	err := exclusive.PeekJSON(r, &body)
	return body.Key, err == nil
}

func milliseconds(name string) time.Duration {
	duration, _ := time.ParseDuration(os.Getenv(name) + "ms")
	return duration
}

func options() []exclusive.Option {
	options := []exclusive.Option{exclusive.WithForwardTimeout(milliseconds("PROBE_FORWARD_TIMEOUT_MS"))}
	if grace := milliseconds("PROBE_GRACE_MS"); grace > 0 {
		options = append(options, exclusive.WithGrace(grace))
	}
	if pem, err := os.ReadFile(os.Getenv("PROBE_CA")); err == nil {
		roots := x509.NewCertPool()
		roots.AppendCertsFromPEM(pem)
		options = append(options, exclusive.WithTLS(&tls.Config{RootCAs: roots}))
	}
	if os.Getenv("PROBE_WORKER") == "" {
		return options
	}
	return append(options, exclusive.WithWorker(exclusive.Worker{
		Gained: func(_ context.Context, owned exclusive.Ownership) error {
			time.Sleep(cleanUp)
			note("gained", owned)
			return nil
		},
		Run: func(ctx context.Context, owned exclusive.Ownership) error {
			if note("run", owned); owned.Term == 13 {
				return errors.New("an injected failure")
			}
			<-ctx.Done()
			time.Sleep(cleanUp)
			note("stopped", owned)
			return ctx.Err()
		},
		Lost: func(owned exclusive.Ownership) { note("lost", owned) },
	}))
}

func main() {
	service, err := exclusive.NewWith(exclusive.Options{}, options()...)
	if err != nil {
		log.Fatal(err)
	}
	address := "127.0.0.1:" + os.Args[1]
	signaled, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	if os.Getenv("PROBE_WORKER") == "alone" {
		if err := service.ListenAndServe(signaled, address); err != nil {
			log.Fatal(err)
		}
		return
	}
	mux := http.NewServeMux()
	mux.HandleFunc("/", func(w http.ResponseWriter, _ *http.Request) { io.WriteString(w, "ok") })
	mux.HandleFunc("/events", events)
	mux.HandleFunc("/ws", echo)
	mux.HandleFunc("/respond/{kind}", respond)
	mux.HandleFunc("/json", func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		if _, ok := exclusive.FromContext(r.Context()); !ok {
			w.WriteHeader(http.StatusBadRequest)
		}
		w.Write(body)
	})
	app := service.Handler(key, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if strings.Contains(r.URL.Path, "/seen") {
			seen(w, r)
		} else {
			mux.ServeHTTP(w, r)
		}
	}))
	mounted, timeout := http.StripPrefix(os.Getenv("PROBE_MOUNT"), app), milliseconds("PROBE_SERVER_TIMEOUT_MS")
	server := http.Server{Addr: address, ReadTimeout: timeout, WriteTimeout: timeout}
	server.Handler = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Access-Control-Allow-Origin", "*")
		mounted.ServeHTTP(w, r)
	})
	go server.ListenAndServe()
	<-signaled.Done()
	if err := errors.Join(service.Shutdown(context.Background()), server.Shutdown(context.Background())); err != nil {
		log.Fatal(err)
	}
}
