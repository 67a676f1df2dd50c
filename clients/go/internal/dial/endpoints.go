package dial

import (
	"cmp"
	"context"
	"encoding/hex"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	"annulus.invalid/client/internal/snapshot"
)

// maxLearned bounds the endpoints that one message from a server can add.
const maxLearned = 16

// ParseEndpoints splits lists at commas. It ignores spaces, empty items, "http://" and a final slash.
func ParseEndpoints(lists []string) (endpoints []string, err error) {
	for item := range strings.SplitSeq(strings.Join(lists, ","), ",") {
		if item = strings.TrimSpace(item); item == "" {
			continue
		}
		endpoint := strings.TrimSuffix(strings.TrimPrefix(item, "http://"), "/")
		if !snapshot.ValidEndpoint(endpoint) {
			return nil, fmt.Errorf("endpoint %q is not host:port", item)
		}
		if !slices.Contains(endpoints, endpoint) {
			endpoints = append(endpoints, endpoint)
		}
	}
	return endpoints, nil
}

// ParseClusterID decodes a cluster ID, which may be empty.
func ParseClusterID(text string) ([]byte, error) {
	id, err := hex.DecodeString(text)
	if err != nil || len(id) != 0 && len(id) != 16 {
		return nil, fmt.Errorf("cluster ID %q is not 32 hexadecimal digits; `annulus cluster status` shows it", text)
	}
	return id, nil
}

// Usable returns the valid endpoints of a list that a server sent, in random order.
func Usable(endpoints []string) []string {
	usable := shuffled(endpoints[:min(len(endpoints), maxLearned)])
	return slices.DeleteFunc(usable, func(endpoint string) bool { return !snapshot.ValidEndpoint(endpoint) })
}

func shuffled(endpoints []string) []string {
	result := slices.Clone(endpoints)
	rand.Shuffle(len(result), func(i, j int) { result[i], result[j] = result[j], result[i] })
	return result
}

// Servers tracks the control plane's servers as they are replaced. It is not safe for concurrent use.
type Servers struct {
	Configured []string

	current []string
	// listed holds the configured endpoints that some list has named.
	listed               []string
	generation, logIndex uint64
}

// Learn adopts a list unless it is empty or older than the last. It reports whether the version changed.
func (s *Servers) Learn(generation, logIndex uint64, endpoints []string) bool {
	order := cmp.Or(cmp.Compare(generation, s.generation), cmp.Compare(logIndex, s.logIndex))
	usable := Usable(endpoints)
	if len(usable) == 0 || order < 0 {
		return false
	}
	s.current, s.generation, s.logIndex = usable, generation, logIndex
	for _, endpoint := range usable {
		if slices.Contains(s.Configured, endpoint) && !slices.Contains(s.listed, endpoint) {
			s.listed = append(s.listed, endpoint)
		}
	}
	return order > 0
}

// Order returns the configured endpoints, then the learned ones, then those of removed servers. Each
// group is in random order.
func (s *Servers) Order() (order []string) {
	var removed []string
	for _, endpoint := range shuffled(s.Configured) {
		if slices.Contains(s.listed, endpoint) && !slices.Contains(s.current, endpoint) {
			removed = append(removed, endpoint)
		} else {
			order = append(order, endpoint)
		}
	}
	for _, endpoint := range shuffled(s.current) {
		if !slices.Contains(order, endpoint) {
			order = append(order, endpoint)
		}
	}
	return append(order, removed...)
}

// Backoff is exponential backoff with full jitter.
type Backoff struct {
	Base, Max time.Duration
	ceiling   time.Duration
}

// Next returns the next pause.
func (b *Backoff) Next() time.Duration {
	b.ceiling = min(max(2*b.ceiling, b.Base), b.Max)
	return rand.N(b.ceiling)
}

// Reset returns to the shortest pauses.
func (b *Backoff) Reset() { b.ceiling = 0 }

// Sleep waits for d or until ctx ends.
func Sleep(ctx context.Context, d time.Duration) {
	select {
	case <-time.After(d):
	case <-ctx.Done():
	}
}
