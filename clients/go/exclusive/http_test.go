package exclusive

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

func wantRefused(t *testing.T, got result) {
	t.Helper()
	equal(t, fmt.Sprint(got.status, got.header[HeaderRefused], got.header["Retry-After"]), "503 [unavailable] [1]")
}

// startPair returns a node that forwards, at epoch 7, to an owner that runs app.
func startPair(t *testing.T, app http.HandlerFunc) (front, owner *node) {
	front, owner = start(t, "n1", nil), startOwner(t, "n2", app)
	front.routeTo("n2", owner.address(), 1, 7)
	return front, owner
}

func TestHandlerLearnsItsOwnershipUnlessTheRequestHasNoKey(t *testing.T) {
	n := startOwner(t, "n1", func(w http.ResponseWriter, r *http.Request) {
		owned, ok := FromContext(r.Context())
		fmt.Fprint(w, owned, ok)
	})
	equal(t, n.request("/", HeaderEpoch, "99", HeaderGeneration, "9", HeaderHops, "9").body, "{22 1 5} true")
	n.ms.Store(5000)
	equal(t, n.request("/health").body, "{0 0 0} false")
}

func TestRoutesAloneNeverPermitServing(t *testing.T) {
	n := start(t, "n1", nil)
	n.options.HoldTime = time.Millisecond
	n.routeTo("n1", n.address(), 1, 1)
	wantRefused(t, n.request("/"))
}

func TestHeldRequestProceedsAtEachKindOfChange(t *testing.T) {
	for _, last := range []string{"lease", "gained", "routes"} {
		synctest.Test(t, func(t *testing.T) {
			s, _ := New(Options{})
			n := &node{Service: s, t: t, name: "n1", handler: s.Hooks()}
			held := background(func() error {
				_, _, err := s.Admit(t.Context(), key, nil)
				return err
			})
			hooks := map[string]func(){
				"lease":  func() { n.grant(0, 60000) },
				"gained": func() { n.want(200, "gained", nil) },
				"routes": func() { n.routeTo("n2", "127.0.0.1:1", 1, 1) },
			}
			synctest.Wait()
			n.attachWith(nil)
			hooks[map[string]string{"lease": "gained", "gained": "lease", "routes": "lease"}[last]]()
			synctest.Wait()
			equal(t, len(held), 0)
			hooks[last]()
			equal(t, <-held, nil)
		})
	}
}

func TestChangesDoNotExtendTheHoldTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, _ := New(Options{})
		began := time.Now()
		time.AfterFunc(6*time.Second, s.wake)
		_, _, err := s.Admit(t.Context(), key, nil)
		equal(t, errors.Is(err, ErrUnavailable), true)
		equal(t, time.Since(began), 10*time.Second)
	})
}

func TestRequestNewerThanTheRoutesWaits(t *testing.T) {
	n := start(t, "n1", nil)
	n.routeTo("n2", "127.0.0.1:1", 2, 7)
	n.routeTo("n1", n.address(), 1, 99)
	n.routeTo("n1", n.address(), 2, 6)
	equal(t, n.holds(HeaderGeneration, "2", HeaderEpoch, "8"), true)
	equal(t, n.holds(HeaderGeneration, "3"), true)
	equal(t, n.holds(HeaderGeneration, "2", HeaderEpoch, "7"), false)
	equal(t, n.holds(HeaderGeneration, "1", HeaderEpoch, "99"), false)
	equal(t, n.holds(HeaderGeneration, "2", HeaderEpoch, "99999999999999999999"), false)
}

func TestLeaseThatEndsDuringARequestGives502(t *testing.T) {
	for _, respond := range []func(http.ResponseWriter){
		func(http.ResponseWriter) {},
		func(w http.ResponseWriter) { fmt.Fprint(w, "secret") },
		func(w http.ResponseWriter) { w.(http.Flusher).Flush() },
		func(w http.ResponseWriter) { _, _, _ = w.(http.Hijacker).Hijack() },
	} {
		var n *node
		n = startOwner(t, "n1", func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("X-Count", "1")
			w.WriteHeader(http.StatusCreated)
			n.ms.Store(1000)
			respond(w)
		})
		got := n.request("/")
		equal(t, fmt.Sprint(got.status, got.header["X-Count"], got.header[HeaderRefused]), "502 [] []")
		equal(t, strings.Contains(got.body, "secret"), false)
	}
}

func TestRequestWithAKeyKeepsItsConnectionWithoutAGrace(t *testing.T) {
	n := startOwner(t, "n1", func(w http.ResponseWriter, _ *http.Request) {
		_, _, err := w.(http.Hijacker).Hijack()
		fmt.Fprint(w, err)
	})
	equal(t, n.request("/", "Upgrade", "WebSocket").status, http.StatusForbidden)
	equal(t, n.request("/", "Upgrade", "h2c").body, errNoGrace.Error())
}

func TestLeaseThatEndsAfterTheFirstWriteAbortsTheResponse(t *testing.T) {
	var n *node
	n = startOwner(t, "n1", func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprint(w, "buffered")
		n.ms.Store(1000)
		if _, err := fmt.Fprint(w, "skipped"); !errors.Is(err, ErrFenced) {
			t.Errorf("the write returned %v", err)
		}
		n.leaseEndMs.Store(2000)
	})
	equal(t, n.request("/").err != nil, true)
}

func TestPanickingHandlerEndsItsRequest(t *testing.T) {
	n := startOwner(t, "n1", func(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) })
	equal(t, n.request("/").err != nil, true)
	equal(t, receive(t, n.begin("release", nil)), 200)
}

func TestRequestIsInFlightAfterItsCallerLeft(t *testing.T) {
	g := newGate(t)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	n := startOwner(t, "n1", func(_ http.ResponseWriter, r *http.Request) {
		cancel()
		<-r.Context().Done()
		g.wait()
	})
	r, _ := http.NewRequestWithContext(ctx, "GET", n.server.URL, nil)
	send(r)
	receive(t, g.reached)
	release := n.begin("release", nil)
	n.awaitDraining()
	g.open()
	equal(t, receive(t, release), 200)
}

func TestForwardingKeepsTheRequestAndTheResponse(t *testing.T) {
	front, _ := startPair(t, func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		w.Header().Set("Location", "/elsewhere")
		w.Header().Set(HeaderEpoch, "1")
		w.Header().Set("Trailer", "X-Sum")
		w.WriteHeader(http.StatusFound)
		w.Header().Set("X-Sum", "9")
		fmt.Fprintln(w, r.Method, r.Host, r.RequestURI, string(body), r.Header["X-Forwarded-For"], r.Header["X-Hop"],
			r.Header[HeaderGeneration], r.Header[HeaderEpoch], r.Header[HeaderHops])
	})
	r, _ := http.NewRequest("PUT", front.server.URL+"//a%2Fb/../c?x=1;y=%zz", strings.NewReader("data"))
	r.Host = "shop.example"
	r.Header = header("X-Forwarded-For", "192.0.2.1", "Connection", "X-Hop", "X-Hop", "1", HeaderHops, "many", HeaderEpoch, "3")
	got := send(r)
	equal(t, got.body, "PUT shop.example //a%2Fb/../c?x=1;y=%zz data [192.0.2.1, 127.0.0.1] [] [1] [7] [2]\n")
	equal(t, fmt.Sprint(got.status, got.header[HeaderEpoch], got.header["X-Sum"], got.trailer["X-Sum"]), "302 [7] [] [9]")
}

func TestForwardingStreamsInBothDirections(t *testing.T) {
	front, _ := startPair(t, func(w http.ResponseWriter, r *http.Request) {
		if err := http.NewResponseController(w).EnableFullDuplex(); err != nil {
			t.Error(err)
		}
		for lines := bufio.NewScanner(r.Body); lines.Scan(); w.(http.Flusher).Flush() {
			fmt.Fprint(w, lines.Text())
		}
	})
	in, out := io.Pipe()
	defer out.Close()
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
	defer cancel()
	context.AfterFunc(ctx, func() { out.Close() })
	r, _ := http.NewRequestWithContext(ctx, "POST", front.server.URL, in)
	go fmt.Fprintln(out, "a")
	response, err := http.DefaultTransport.RoundTrip(r)
	equal(t, err, nil)
	defer response.Body.Close()
	first, _ := io.ReadAll(io.LimitReader(response.Body, 1))
	fmt.Fprintln(out, "b")
	out.Close()
	rest, err := io.ReadAll(response.Body)
	equal(t, fmt.Sprintln(string(first), string(rest), err), "a b <nil>\n")
}

func TestForwardingStopsAtFourHops(t *testing.T) {
	front, owner := startPair(t, nil)
	equal(t, front.request("/", HeaderHops, "3").body, "n2")
	wantRefused(t, front.request("/", HeaderHops, "4"))
	owner.want(200, "lost", nil)
	owner.routeTo("n1", front.address(), 1, 7)
	wantRefused(t, front.request("/"))
}

func TestUnreachableOwnerGivesARefusal(t *testing.T) {
	front, owner := startPair(t, nil)
	owner.server.Close()
	wantRefused(t, front.request("/"))
	front.routeTo("n2", "", 1, 8)
	wantRefused(t, front.request("/"))
}

func TestForwardedRequestIsNeverSentTwice(t *testing.T) {
	var calls atomic.Int32
	front, _ := startPair(t, func(http.ResponseWriter, *http.Request) {
		if calls.Add(1) == 2 {
			panic(http.ErrAbortHandler)
		}
	})
	// net/http would resend the second GET, because it reuses the first one's connection.
	equal(t, front.request("/").status, 200)
	got := front.request("/")
	equal(t, fmt.Sprint(got.status, got.header[HeaderRefused], calls.Load()), "502 [] 2")
}

func BenchmarkAdmission(b *testing.B) {
	s, _ := New(Options{})
	c := &slotsCall{Ring: "r", Node: "n1", Hash: "xxh3-64", SlotBits: 7}
	if _, err := s.startSession(c); err != nil {
		b.Fatal(err)
	}
	s.table.Load().slots[keySlot].serve(1, 1)
	s.leaseEndMs.Store(maxLeaseMs)
	b.ReportAllocs()
	for b.Loop() {
		admission, _, _ := s.Admit(b.Context(), key, nil)
		_ = admission.Check()
		admission.Done()
	}
}
