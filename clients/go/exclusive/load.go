package exclusive

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"
)

const maxLoadSlots = 256

// SetCost is [Admission.SetCost] for the request of an HTTP or gRPC handler. It does nothing for a request without
// a key.
func SetCost(ctx context.Context, cost uint32) {
	if admission, ok := ctx.Value(ownershipKey{}).(*Admission); ok {
		admission.SetCost(cost)
	}
}

// SetCost sets the load that the balancer counts for this request, which is 1 by default. Use one unit on all nodes,
// such as microseconds of CPU time. The last call before [Admission.Done] counts.
func (a *Admission) SetCost(cost uint32) {
	a.cost.Store(cost)
}

// usage sums a slot's requests since the last report.
type usage struct {
	cost, requests uint64
	busy           time.Duration
}

// tally lists the slots that have usage, so that a report need not visit the others.
type tally struct {
	mu    sync.Mutex
	slots []int
	// busy is the fraction of a millisecond that the last report left out.
	busy time.Duration
}

type loadReport struct {
	Slots    []int    `json:"slots"`
	Costs    []uint64 `json:"costs"`
	Rest     uint64   `json:"rest"`
	Requests uint64   `json:"requests"`
	BusyMs   int64    `json:"busy_ms"`
}

// add counts a request that has ended. Only a slot's first request after a report takes the shared lock.
func (t *tally) add(a *Admission) {
	busy := time.Since(a.started)
	a.slot.mu.Lock()
	used := &a.slot.usage
	first := used.requests == 0
	used.cost += uint64(a.cost.Load())
	used.requests++
	used.busy += busy
	a.slot.mu.Unlock()
	if first {
		t.mu.Lock()
		t.slots = append(t.slots, a.index)
		t.mu.Unlock()
	}
}

// takeLoad returns the load since the previous call.
func (s *Service) takeLoad() loadReport {
	s.tally.mu.Lock()
	indexes, busy := s.tally.slots, s.tally.busy
	s.tally.slots, s.tally.busy = nil, 0
	s.tally.mu.Unlock()

	type slotCost struct {
		slot int
		cost uint64
	}
	costs := make([]slotCost, 0, len(indexes))
	report := loadReport{Slots: []int{}, Costs: []uint64{}}
	for _, index := range indexes {
		var used usage
		slot := &s.table.Load().slots[index]
		slot.locked(func() { used, slot.usage = slot.usage, usage{} })
		if used.cost > 0 {
			costs = append(costs, slotCost{index, used.cost})
		}
		report.Requests += used.requests
		busy += used.busy
	}
	slices.SortFunc(costs, func(a, b slotCost) int { return cmp.Compare(b.cost, a.cost) })
	for i, one := range costs {
		if i < maxLoadSlots {
			report.Slots, report.Costs = append(report.Slots, one.slot), append(report.Costs, one.cost)
		} else {
			report.Rest += one.cost
		}
	}
	report.BusyMs = busy.Milliseconds()

	s.tally.mu.Lock()
	defer s.tally.mu.Unlock()
	s.tally.busy += busy % time.Millisecond
	return report
}
