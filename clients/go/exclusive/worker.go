package exclusive

import (
	"context"
	"log/slog"
	"time"
)

const (
	retryDelay = time.Second
	// reportTime is how long lease reports a failure. A callback that keeps failing does so again within this time.
	reportTime = 10 * time.Second
)

// failure is a worker's last one.
type failure struct {
	text string
	at   time.Time
}

func (s *Service) problem() string {
	if last := s.failure.Load(); last != nil && time.Since(last.at) < reportTime {
		return last.text
	}
	return ""
}

// Worker is work that follows the ownership of slots. Each function may be nil. One slot's functions never overlap,
// and a handover waits for them. An error or a panic in Gained or Run is logged, and it is called again after 1 s.
type Worker struct {
	// Gained runs when this node has the slot and a lease. The slot's requests wait until it has succeeded.
	Gained func(ctx context.Context, owned Ownership) error
	// Run runs while the slot is served. Its context is canceled when the slot begins to move or the lease is lost.
	// It starts again if the move is aborted.
	Run func(ctx context.Context, owned Ownership) error
	// Lost follows each successful Gained. In a handover it runs after the slot's requests and before its export.
	// After the loss of the lease it runs at once, and another node may already own the slot.
	Lost func(owned Ownership)
}

// tenure is one unbroken time for which this process holds a slot. A release that is aborted does not end it.
type tenure struct {
	generation, term, fences, lapses uint64
}

// tenure requires the slot's lock. It is the zero value without a lease.
func (s *Service) tenure(slot *slot) tenure {
	// Read in this order, a lease that was granted after a lapse is never taken for the earlier one.
	if leased, lapses := s.leased(), s.lapses.Load(); leased {
		return tenure{slot.generation, slot.term, slot.fences, lapses}
	}
	return tenure{}
}

// startWorker starts the slot's worker if it is served and has none. It requires the slot's lock.
func (s *Service) startWorker(index int, slot *slot) {
	if s.worker == nil || !slot.served || slot.hasWorker {
		return
	}
	if held := s.tenure(slot); held != (tenure{}) {
		slot.hasWorker = true
		run := slotWorker{s, slot, Ownership{index, slot.generation, slot.term}, held}
		go run.run()
	}
}

// slotWorker is one slot's worker, from Gained to Lost.
type slotWorker struct {
	service *Service
	slot    *slot
	owned   Ownership
	tenure  tenure
}

func (w slotWorker) run() {
	worker := w.service.worker
	if w.gain(worker.Gained) {
		w.slot.locked(func() { w.slot.gained = w.tenure })
		w.service.wake()
		for task := w.nextTask(); task != nil; task = w.nextTask() {
			w.repeat(task.leaving, "Run", worker.Run)
			<-task.leaving.Done()
			w.slot.end(task)
		}
		if worker.Lost != nil {
			w.succeeds(context.Background(), "Lost", func(context.Context, Ownership) error {
				worker.Lost(w.owned)
				return nil
			})
		}
	}
	w.slot.locked(func() {
		w.slot.hasWorker = false
		w.service.startWorker(w.owned.Slot, w.slot)
		w.slot.wake()
	})
}

func (w slotWorker) gain(gained func(context.Context, Ownership) error) bool {
	var task *flight
	if w.slot.locked(func() { task = w.enter() }); task == nil {
		return false
	}
	defer w.slot.end(task)
	return w.repeat(task.leaving, "Gained", gained)
}

// enter requires the slot's lock.
func (w slotWorker) enter() *flight {
	if !w.slot.served || w.service.tenure(w.slot) != w.tenure {
		return nil
	}
	task := w.slot.begin(false)
	task.isTask = true
	return task
}

// nextTask returns nil once the slot is released and idle, or is lost. Until then, a released slot may resume.
func (w slotWorker) nextTask() *flight {
	w.slot.mu.Lock()
	defer w.slot.mu.Unlock()
	for {
		if task := w.enter(); task != nil {
			return task
		}
		if len(w.slot.flights) == 0 || w.service.tenure(w.slot) != w.tenure {
			w.slot.gained = tenure{}
			return nil
		}
		changed := w.slot.nextChange()
		w.slot.mu.Unlock()
		<-changed
		w.slot.mu.Lock()
	}
}

// repeat calls f until it succeeds or ctx is done.
func (w slotWorker) repeat(ctx context.Context, name string, f func(context.Context, Ownership) error) bool {
	for f != nil && !w.succeeds(ctx, name, f) {
		select {
		case <-ctx.Done():
			return false
		case <-time.After(retryDelay):
		}
	}
	return true
}

func (w slotWorker) succeeds(ctx context.Context, name string, f func(context.Context, Ownership) error) bool {
	err := callback(name, w.owned.Slot, func() error { return f(ctx, w.owned) })
	if err != nil && ctx.Err() == nil {
		slog.Error("a worker failed", "error", err)
		w.service.failure.Store(&failure{err.Error(), time.Now()})
	}
	return err == nil
}
