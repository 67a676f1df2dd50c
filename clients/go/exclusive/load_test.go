package exclusive

import (
	"encoding/json"
	"fmt"
	"net/http"
	"sync"
	"testing"
)

func (n *node) load() loadReport {
	n.t.Helper()
	var response struct{ Load loadReport }
	equal(n.t, json.Unmarshal([]byte(n.want(200, "lease", nil)), &response), nil)
	return response.Load
}

func TestHandlersLastCostReplacesTheDefault(t *testing.T) {
	n := startOwner(t, "a", func(_ http.ResponseWriter, r *http.Request) {
		SetCost(r.Context(), 7)
		SetCost(r.Context(), 40)
	})
	n.request("/")
	n.request("/health")
	n.admit().Done()
	free := n.admit()
	free.SetCost(0)
	free.Done()
	free.Done()
	load := n.load()
	equal(t, fmt.Sprint(load.Slots, load.Costs, load.Requests), "[22] [41] 3")
}

func TestConcurrentReportsCountEachRequestOnce(t *testing.T) {
	n := startOwner(t, "a", nil)
	var requests sync.WaitGroup
	for range 4 {
		requests.Go(func() {
			for range 500 {
				n.admit().Done()
			}
		})
	}
	var total uint64
	for range 50 {
		total += n.load().Requests
	}
	requests.Wait()
	equal(t, total+n.load().Requests, 2000)
}
