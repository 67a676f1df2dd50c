package exclusive

import (
	"errors"
	"net/http"
	"testing"
	"time"
)

func TestShutdownAbandonsARequestThatIgnoresItsSignal(t *testing.T) {
	n := startOwner(t, "n1", nil)
	admission := n.admit()
	released := n.begin("release", nil)
	<-admission.Leaving().Done()
	n.abandonRequests()
	equal(t, admission.Check(), nil)
	admission.slot.locked(func() { admission.signaled = time.Now().Add(-abandonNotice) })
	n.abandonRequests()
	equal(t, receive(t, released), http.StatusOK)
	equal(t, errors.Is(admission.Check(), ErrFenced), true)
	admission.Done()
}
