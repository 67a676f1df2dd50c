package exclusive

import (
	"bufio"
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math"
	"net/http"
	"slices"
)

const (
	maxExportSlots = 64
	// unchanged takes the place of a slot's length when the target already has its bytes.
	unchanged = math.MaxUint32
	// An export that fails within this many bytes can still respond with a status and a reason.
	exportBufferBytes = 64 << 10
)

// hookKey is the context key of a hook's hookOrigin.
type hookKey struct{}

// hookOrigin is how a hook was called, and so how its transfers call the source. Passing the secret on means that a
// caller cannot make this service send a secret that the caller lacks.
type hookOrigin struct{ base, secret string }

type exportCall struct {
	Ring    string    `json:"ring"`
	Slots   []int     `json:"slots"`
	Digests []*digest `json:"digests"`
	Cursor  *string   `json:"cursor"`
}

func (d *digest) MarshalText() ([]byte, error) {
	return hex.AppendEncode(nil, d[:]), nil
}

func (d *digest) UnmarshalText(text []byte) error {
	decoded, err := hex.AppendDecode(nil, text)
	if err != nil || len(decoded) != len(d) {
		return fmt.Errorf("found %.20q, expected a SHA-256 in hexadecimal", text)
	}
	copy(d[:], decoded)
	return nil
}

// export is the source's side of a transfer.
func (s *Service) export(ctx context.Context, c *exportCall, w http.ResponseWriter) error {
	t := s.table.Load()
	if t == nil || t.Ring != c.Ring {
		return conflict("this service is not attached to ring %.64q", c.Ring)
	}
	if err := validateSlots(c.Slots, len(t.slots), maxExportSlots); err != nil {
		return err
	}
	if len(c.Digests) != len(c.Slots) {
		return invalid("digests has %d entries for %d slots", len(c.Digests), len(c.Slots))
	}
	if c.Cursor != nil && *c.Cursor != s.instance {
		return conflict("the service of %s has restarted since it released the slots", t.Node)
	}
	released := func(index int) error {
		if c.Cursor != nil && !t.slots[index].quiet() {
			return conflict("%s still serves slot %d", t.Node, index)
		}
		return nil
	}
	for _, index := range c.Slots {
		if err := released(index); err != nil {
			return err
		}
	}
	w.Header().Set("Content-Type", "application/octet-stream")
	out, written := bufio.NewWriterSize(w, exportBufferBytes), 0
	for i, index := range c.Slots {
		data, err := s.exportSlot(ctx, index)
		if err == nil {
			err = released(index)
		}
		if err != nil {
			if written == out.Buffered() {
				return err
			}
			// The status has been sent. The target sees a truncated response, so only the log has the reason.
			slog.ErrorContext(ctx, "aborted a slot transfer", "ring", t.Ring, "error", err)
			panic(http.ErrAbortHandler)
		}
		length := uint32(len(data))
		if c.Digests[i] != nil && *c.Digests[i] == sha256.Sum256(data) {
			length, data = unchanged, nil
		}
		// A bufio.Writer repeats its first error, so checking the last write is enough.
		_, _ = out.Write(binary.BigEndian.AppendUint32(nil, length))
		if _, err := out.Write(data); err != nil {
			panic(http.ErrAbortHandler)
		}
		written += 4 + len(data)
	}
	if out.Flush() != nil {
		panic(http.ErrAbortHandler)
	}
	return nil
}

func (s *Service) exportSlot(ctx context.Context, index int) (data []byte, err error) {
	if s.options.Export == nil {
		return nil, nil
	}
	err = callback("Export", index, func() (err error) {
		if data, err = s.options.Export(ctx, index); err == nil && uint64(len(data)) >= unchanged {
			return fmt.Errorf("it returned %d bytes, expected less than 4 GiB", len(data))
		}
		return err
	})
	return data, err
}

func (s *Service) prepare(ctx context.Context, t *table, c *slotsCall) (reply, error) {
	c.Cursor = nil
	return s.catchUp(ctx, t, c)
}

func (s *Service) catchUp(ctx context.Context, t *table, c *slotsCall) (reply, error) {
	for _, index := range c.Slots {
		var served bool
		t.slots[index].locked(func() { served = t.slots[index].served })
		if served {
			return nil, conflict("slot %d is served, so a copy cannot replace it", index)
		}
	}
	if c.Source == nil || !c.Source.dialable() {
		return nil, invalid("source.service is missing or not HOST:PORT")
	}
	for slots := range slices.Chunk(c.Slots, maxExportSlots) {
		if err := s.fetch(ctx, t, c, slots); err != nil {
			if _, ok := err.(*hookError); !ok {
				err = fmt.Errorf("copying from %s: %w", c.Source.Node, err)
			}
			return nil, err
		}
	}
	return reply{}, nil
}

// fetch is the target's side of one transfer. It has one slot's bytes in memory at a time.
func (s *Service) fetch(ctx context.Context, t *table, c *slotsCall, slots []int) error {
	digests := make([]*digest, len(slots))
	for i, index := range slots {
		t.slots[index].locked(func() { digests[i] = t.slots[index].imported })
	}
	body, err := s.requestExport(ctx, c.Source.Service, exportCall{t.Ring, slots, digests, c.Cursor})
	if err != nil {
		return err
	}
	defer body.Close()
	for i, index := range slots {
		data, same, err := readSlot(body)
		if err != nil {
			return fmt.Errorf("the export ended early, at slot %d: %w", index, err)
		}
		err = s.whenQuiet(ctx, t, c, index, func(slot *slot) error {
			if !same {
				return s.replace(ctx, index, slot, data)
			}
			slot.mu.Lock()
			defer slot.mu.Unlock()
			if digests[i] == nil || slot.imported != digests[i] {
				return fmt.Errorf("the export omits slot %d, of which this service has no current copy", index)
			}
			return nil
		})
		if err != nil {
			return err
		}
	}
	if extra, err := io.CopyN(io.Discard, body, 1); extra > 0 {
		return errors.New("the export continues after its last slot")
	} else if err != io.EOF {
		return err
	}
	return nil
}

func (s *Service) requestExport(ctx context.Context, address string, c exportCall) (io.ReadCloser, error) {
	body, err := json.Marshal(c)
	if err != nil {
		return nil, err
	}
	origin, _ := ctx.Value(hookKey{}).(hookOrigin)
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, s.scheme()+"://"+address+origin.base+"/export", bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	request.Header.Set("Content-Type", "application/json")
	transport := s.transport
	if origin.secret != "" {
		transport = s.secretTransport
		request.Header.Set(headerSecret, origin.secret)
	}
	response, err := transport.RoundTrip(request)
	if err != nil {
		return nil, err
	}
	if response.StatusCode != http.StatusOK {
		defer response.Body.Close()
		reason, _ := io.ReadAll(io.LimitReader(response.Body, maxReasonBytes))
		return nil, fmt.Errorf("status %d: %s", response.StatusCode, bytes.TrimSpace(reason))
	}
	return response.Body, nil
}

func readSlot(r io.Reader) (data []byte, same bool, err error) {
	var length uint32
	if err := binary.Read(r, binary.BigEndian, &length); err != nil || length == unchanged {
		return nil, err == nil, err
	}
	// The buffer grows with the bytes that arrive, so a wrong length allocates nothing.
	data, err = io.ReadAll(io.LimitReader(r, int64(length)))
	if err == nil && uint32(len(data)) != length {
		err = io.ErrUnexpectedEOF
	}
	return data, false, err
}

// replace sets a quiet slot's state. The caller holds s.callbacks.
func (s *Service) replace(ctx context.Context, index int, slot *slot, data []byte) error {
	if len(data) > 0 && s.options.Import == nil {
		return fmt.Errorf("slot %d has %d bytes of state, but this service has no Import callback", index, len(data))
	}
	sum := digest(sha256.Sum256(data))
	if err := s.drop(ctx, index, slot); err != nil {
		return err
	}
	if len(data) > 0 {
		if err := callback("Import", index, func() error { return s.options.Import(ctx, index, data) }); err != nil {
			return err
		}
	}
	slot.locked(func() { slot.imported = &sum })
	return nil
}
