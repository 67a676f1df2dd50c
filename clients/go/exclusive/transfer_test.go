package exclusive

import (
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
)

func TestCatchUpCopiesOnlyChangedSlots(t *testing.T) {
	source, target := start(t, "n1", nil), start(t, "n2", nil)
	call := source.asSource(nil)
	slots := make([]int, 100)
	for i := range slots {
		slots[i] = i
		source.set(i, fmt.Sprint("old", i))
	}
	call["slots"] = slots
	target.set(99, "stale")
	target.want(200, "prepare", call)
	equal(t, target.get(99), "old99")
	target.log = nil
	source.set(1, "new")
	source.set(70, "")
	call["cursor"] = field(source.want(200, "release", call), "cursor")
	target.want(200, "catch_up", call)
	target.wantCalls("drop 1", "import 1", "drop 70")
	equal(t, target.get(1)+target.get(2)+target.get(70), "newold2")
}

func TestDigestIsForgottenWhenTheSlotIsServedOrDeleted(t *testing.T) {
	source, target := start(t, "n1", nil), start(t, "n2", nil)
	source.set(keySlot, "a")
	for _, hooks := range [][]string{{"gained", "release"}, {"lost"}} {
		target.want(200, "prepare", source.asSource(nil))
		for _, hook := range hooks {
			target.want(200, hook, nil)
		}
		target.set(keySlot, "changed")
		target.want(200, "catch_up", source.asSource(source.instance))
		equal(t, target.get(keySlot), "a")
	}
}

func TestFailedImportIsRepeated(t *testing.T) {
	source, target := start(t, "n1", nil), start(t, "n2", nil)
	source.set(keySlot, "a")
	target.intercept(func(call string) error {
		if call == "import 22" {
			return errors.New("disk full")
		}
		return nil
	})
	target.want(500, "prepare", source.asSource(nil))
	target.intercept(nil)
	target.want(200, "prepare", source.asSource(nil))
	equal(t, target.get(keySlot), "a")
}

func TestExportHasTheSpecifiedFormat(t *testing.T) {
	n := start(t, "n1", nil)
	n.set(1, "abc")
	const empty = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855"
	body := n.want(200, "export", fields{"slots": []int{1, 2, 3}, "digests": []any{empty, empty, nil}})
	equal(t, body, "\x00\x00\x00\x03abc\xff\xff\xff\xff\x00\x00\x00\x00")
}

func TestCatchUpNeedsTheInstanceThatReleased(t *testing.T) {
	source, target := startOwner(t, "n1", nil), start(t, "n2", nil)
	target.want(200, "prepare", source.asSource("ignored"))
	target.want(500, "catch_up", source.asSource(source.instance))
	source.want(200, "release", nil)
	target.want(500, "catch_up", source.asSource("earlier instance"))
	target.want(200, "catch_up", source.asSource(source.instance))
	source.want(409, "export", fields{"ring": "other", "digests": []any{nil}})
}

func TestCopyNeverReplacesAServedSlot(t *testing.T) {
	source, target := start(t, "n1", nil), startOwner(t, "n2", nil)
	target.want(409, "prepare", source.asSource(nil))
	target.want(409, "catch_up", source.asSource(source.instance))
	target.wantCalls()
}

func TestAttachEndsACopyThatWaitsForItsSource(t *testing.T) {
	source, target, g := start(t, "n1", nil), start(t, "n2", nil), newGate(t)
	source.intercept(func(string) error { g.wait(); return nil })
	prepare := target.begin("prepare", source.asSource(nil))
	receive(t, g.reached)
	target.attachWith(nil)
	equal(t, receive(t, prepare), 409)
	target.wantCalls()
}

func TestMalformedExportFailsTheCopy(t *testing.T) {
	for _, body := range []string{"", "\x00\x00", "\x00\x00\x00\x03ab", "\xff\xff\xff\xfeab", "\xff\xff\xff\xff", "\x00\x00\x00\x00x"} {
		source := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, body) }))
		defer source.Close()
		target := start(t, "n2", nil)
		target.want(500, "catch_up", fields{"source": peer{"n1", source.Listener.Addr().String()}})
		equal(t, target.get(keySlot), "")
	}
}

func TestExportThatFailsMidwayFailsTheCopy(t *testing.T) {
	source, target := start(t, "n1", nil), start(t, "n2", nil)
	source.set(1, strings.Repeat("x", 1<<18))
	source.intercept(func(call string) error {
		if call == "export 2" {
			return errors.New("disk error")
		}
		return nil
	})
	call := source.asSource(nil)
	call["slots"] = []int{1, 2}
	target.want(500, "prepare", call)
}

func TestMovesUnderLoadLoseNoRequest(t *testing.T) {
	var nodes [2]*node
	for i := range nodes {
		nodes[i] = start(t, fmt.Sprint("n", i), func(http.ResponseWriter, *http.Request) {
			nodes[i].mu.Lock()
			defer nodes[i].mu.Unlock()
			nodes[i].state[keySlot] += "x"
		})
	}
	route := func(owner *node, epoch int) {
		for _, n := range nodes {
			n.routeTo(owner.name, owner.address(), 1, epoch)
		}
	}
	nodes[0].want(200, "gained", nil)
	route(nodes[0], 1)
	var acknowledged atomic.Int64
	var byCaller [4]atomic.Int64
	var stop atomic.Bool
	var callers sync.WaitGroup
	finish := func() { stop.Store(true); callers.Wait() }
	defer finish()
	for i := range byCaller {
		callers.Go(func() {
			for !stop.Load() {
				if got := nodes[i%2].request("/"); got.status != 200 {
					t.Errorf("failed: %+v", got)
					return
				}
				acknowledged.Add(1)
				byCaller[i].Add(1)
			}
		})
	}
	for move := range 10 {
		source, target := nodes[move%2], nodes[1-move%2]
		target.want(200, "prepare", source.asSource(nil))
		// A request that three moves overtake would reach the hop limit.
		for i := range byCaller {
			before := byCaller[i].Load()
			await(t, func() bool { return byCaller[i].Load() > before })
		}
		target.want(200, "catch_up", source.asSource(field(source.want(200, "release", nil), "cursor")))
		route(target, move+2)
		target.want(200, "gained", fields{"terms": []string{fmt.Sprint(move + 6)}})
		source.want(200, "lost", nil)
	}
	finish()
	equal(t, int64(len(nodes[0].get(keySlot))), acknowledged.Load())
}
