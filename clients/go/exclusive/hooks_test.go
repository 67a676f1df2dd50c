package exclusive

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
)

func TestLeaseCountsFromWhenItWasAskedFor(t *testing.T) {
	n := startOwner(t, "n1", nil)
	n.ms.Store(999)
	equal(t, n.holds(), false)
	n.ms.Store(1000)
	equal(t, n.holds(), true)
	equal(t, len(n.Served()), 0)
	n.grant(0, 1000)
	equal(t, n.holds(), true)
	n.grant(500, 1000)
	n.grant(0, 1000)
	n.ms.Store(1499)
	equal(t, fmt.Sprint(n.Served()), "[{22 1 5}]")
	n.ms.Store(1500)
	equal(t, n.holds(), true)
}

func TestLeaseForAnotherInstanceGrantsNothing(t *testing.T) {
	n := startOwner(t, "n1", nil)
	n.ms.Store(2000)
	for _, instance := range []any{"other", nil} {
		body := n.want(200, "lease", fields{"instance": instance, "asked_ms": 90000, "lease_ms": 9000})
		const idle = `{"slots":[],"costs":[],"rest":0,"requests":0,"busy_ms":0}`
		const want = `{"guarded":true,"instance":%q,"load":%s,"local_only":true,"now_ms":2000,"session":%q,"stateless":false,"stopping":false}`
		equal(t, body, fmt.Sprintf(want+"\n", n.instance, idle, n.id))
	}
	n.want(400, "lease", fields{"instance": n.instance, "asked_ms": 2001, "lease_ms": 9000})
	equal(t, n.holds(), true)
}

func TestHooksOfAnOldSessionChangeNothing(t *testing.T) {
	n := startOwner(t, "n1", nil)
	old := n.id
	n.attachWith(nil)
	for _, session := range []string{old, "", start(t, "n1", nil).id} {
		for _, hook := range []string{"prepare", "release", "catch_up", "gained", "lost"} {
			n.want(409, hook, fields{"session": session, "slots": []int{3, keySlot}, "terms": []string{"9", "9"}})
		}
	}
	equal(t, fmt.Sprint(n.Served()), "[{22 1 5}]")
	n.wantCalls()
}

func TestServiceRefusesHooksBeforeAttach(t *testing.T) {
	s, _ := New(Options{Prefix: "/hooks/"})
	for _, hook := range []string{"gained", "export"} {
		w := httptest.NewRecorder()
		s.Hooks().ServeHTTP(w, hookRequest("POST", "/hooks/"+hook, `{"slots":[]}`))
		equal(t, w.Code, 409)
	}
}

func TestAttachKeepsOnlySlotsListedInTheirTerm(t *testing.T) {
	n := start(t, "n1", nil)
	n.want(200, "gained", fields{"slots": []int{1, 2, 3}, "terms": []string{"5", "5", "18446744073709551615"}})
	n.attachWith(fields{"slots": []int{2, 3, 4}, "terms": []string{"6", "18446744073709551615", "5"}})
	equal(t, fmt.Sprint(n.Served()), "[{3 1 18446744073709551615}]")
	n.wantCalls()
}

func TestAttachCannotChangeTheRing(t *testing.T) {
	n := startOwner(t, "n1", nil)
	for name, value := range (fields{"ring": "x", "node": "x", "hash": "md5-64", "seed": "1", "hash_tags": true, "slot_bits": 8}) {
		n.want(409, "attach", fields{name: value})
	}
	n.want(200, "gained", nil)
}

func TestAttachWaitsForARunningCallbackAndEndsItsCall(t *testing.T) {
	n, g := startOwner(t, "n1", nil), newGate(t)
	n.intercept(func(string) error { g.wait(); return nil })
	lost := n.begin("lost", fields{"slots": []int{1, 2}})
	receive(t, g.reached)
	old := n.Service.session.Load()
	attach := n.begin("attach", noSlots)
	// An attach stops the slots first, and ends the old session a moment later.
	await(t, func() bool { return n.holds() && n.Service.session.Load() != old })
	n.grant(0, 2000)
	n.routeTo("n1", n.address(), 1, 1)
	equal(t, len(attach), 0)
	g.open()
	equal(t, receive(t, attach), 200)
	n.wantCalls("drop 1")
	equal(t, receive(t, lost), 409)
	n.wantCalls()
}

func TestGainedThatWasOvertakenByAttachServesNothing(t *testing.T) {
	n, g := startOwner(t, "n1", nil), newGate(t)
	n.intercept(func(string) error { g.wait(); return nil })
	gained := n.begin("gained", fields{"terms": []string{"9"}, "reassigned": []int{keySlot}})
	receive(t, g.reached)
	attach := n.begin("attach", noSlots)
	await(t, func() bool { return n.session.Load().id != n.id })
	g.open()
	equal(t, receive(t, gained), 409)
	equal(t, receive(t, attach), 200)
	equal(t, n.holds(), true)
}

func TestReleaseWaitsForRequestsAndLetsThemRespond(t *testing.T) {
	n := startOwner(t, "n1", nil)
	first, second := n.admit(), n.admit()
	release := n.begin("release", nil)
	n.awaitDraining()
	equal(t, n.holds(), true)
	first.Done()
	first.Done()
	equal(t, second.Check(), nil)
	n.want(409, "export", fields{"digests": []any{nil}, "cursor": n.instance})
	equal(t, len(release), 0)
	second.Done()
	equal(t, receive(t, release), 200)
	n.wantCalls()
}

func TestAbortedReleaseResumesWithItsStateAndRequests(t *testing.T) {
	n := startOwner(t, "n1", nil)
	admission := n.admit()
	release := n.begin("release", nil)
	n.awaitDraining()
	n.attachWith(nil)
	equal(t, receive(t, release), 409)
	equal(t, n.holds(), true)
	n.want(200, "gained", fields{"reassigned": []int{keySlot}})
	equal(t, n.holds(), false)
	equal(t, admission.Check(), nil)
	n.wantCalls()
}

func TestStateChangesWaitForRequestsOfAnEarlierTerm(t *testing.T) {
	source := start(t, "n2", nil)
	for hook, changes := range map[string]fields{
		"lost":    nil,
		"gained":  {"terms": []string{"9"}, "reassigned": []int{keySlot}},
		"prepare": source.asSource(nil),
	} {
		n := startOwner(t, "n1", nil)
		admission := n.admit()
		if hook == "prepare" {
			n.attachWith(noSlots)
		}
		done := n.begin(hook, changes)
		n.awaitDraining()
		equal(t, errors.Is(admission.Check(), ErrFenced), true)
		n.wantCalls()
		admission.Done()
		equal(t, receive(t, done), 200)
		n.wantCalls("drop 22")
	}
}

func TestRequestStaysFencedWhenItsSlotComesBack(t *testing.T) {
	n := startOwner(t, "n1", nil)
	admission := n.admit()
	n.attachWith(noSlots)
	n.want(200, "gained", nil)
	equal(t, errors.Is(admission.Check(), ErrFenced), true)
}

func TestReassignmentDeletesOnlyEarlierCopiesAndTerms(t *testing.T) {
	n, source := start(t, "n1", nil), start(t, "n2", nil)
	n.want(200, "gained", fields{"slots": []int{1, 2}, "terms": []string{"9", "5"}})
	n.want(200, "prepare", fields{"slots": []int{3, 5}, "source": peer{"n2", source.address()}})
	n.wantCalls("drop 3", "drop 5")
	gained := fields{"slots": []int{1, 2, 3, 4, 5}, "terms": slices.Repeat([]string{"9"}, 5), "reassigned": []int{1, 2, 3, 4}}
	n.intercept(func(string) error { return errors.New("disk full") })
	n.want(500, "gained", gained)
	equal(t, fmt.Sprint(n.Served()), "[{1 1 9} {4 1 9} {5 1 9}]")
	n.intercept(nil)
	n.want(200, "gained", gained)
	n.want(200, "gained", gained)
	n.wantCalls("drop 2", "drop 3")
	equal(t, len(n.Served()), 5)
}

func TestFailingCallbackGivesAShortReason(t *testing.T) {
	n := start(t, "n1", nil)
	n.intercept(func(string) error { panic(strings.Repeat("é", 300)) })
	for _, hook := range []string{"lost", "export"} {
		reason := n.want(500, hook, fields{"digests": []any{nil}})
		equal(t, len(reason) <= 200 && strings.Contains(reason, "slot 22"), true)
	}
	n.intercept(nil)
	n.want(200, "lost", nil)
}

func TestMalformedHooksAreRejected(t *testing.T) {
	n := start(t, "n1", nil)
	many := make([]int, 1025)
	for hook, cases := range map[string][]fields{
		"attach":  {{"slot_bits": 0}, {"slot_bits": 21}, {"ring": ""}, {"terms": nil}, {"slots": []int{128}}, {"seed": 0}},
		"gained":  {{"terms": nil}, {"terms": []string{"-1"}}, {"reassigned": []int{1}}, {"slots": nil}},
		"lost":    {{"slots": []int{-1}}, {"slots": []int{2, 2}}, {"slots": many}, {"pad": strings.Repeat("x", 8<<20)}},
		"prepare": {{"source": nil}, {"source": peer{"n2", ":80"}}},
		"routes":  {{"owners": make([]int, 128)}, {"owners": []int{0}, "nodes": []peer{{}}}},
		"lease":   {{"lease_ms": -1}, {"instance": n.instance, "lease_ms": uint64(1) << 63}},
		"export":  {{"digests": []any{}}, {"digests": []any{"ab"}}},
	} {
		for _, changes := range cases {
			if w := n.post(hook, n.body(changes)); w.Code != 400 {
				t.Errorf("%s %.80s: got %d", hook, fmt.Sprint(changes), w.Code)
			}
		}
	}
	for _, body := range []string{"", "null", "[]", "{}{}"} {
		equal(t, n.post("lease", body).Code, 400)
	}
	n.want(404, "other", nil)
	equal(t, n.request("/annulus/lease", headerSecret, hookSecret).status, http.StatusMethodNotAllowed)
	n.wantCalls()
}

func TestInvalidOptionsAreRejected(t *testing.T) {
	export := func(context.Context, int) ([]byte, error) { return nil, nil }
	load := func(context.Context, int, []byte) error { return nil }
	for _, options := range []Options{{Prefix: "hooks"}, {Prefix: "/"}, {HoldTime: -1}, {Export: export}, {Export: export, Import: load}} {
		if _, err := New(options); err == nil {
			t.Errorf("accepted %+v", options)
		}
	}
}
