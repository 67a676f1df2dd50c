package exclusive

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
)

const maxPeekBytes = 1 << 20

// PeekJSON decodes a request's body of at most 1 MiB into value, and leaves the body readable from its start.
// A [KeyFunc] can use it. If that then reports no key, the handler must refuse the request.
func PeekJSON(r *http.Request, value any) error {
	data, err := io.ReadAll(io.LimitReader(r.Body, maxPeekBytes+1))
	r.Body = struct {
		io.Reader
		io.Closer
	}{io.MultiReader(bytes.NewReader(data), r.Body), r.Body}
	if err != nil {
		return err
	}
	if len(data) > maxPeekBytes {
		return fmt.Errorf("the body has more than %d bytes, too many to take a key from", maxPeekBytes)
	}
	return json.Unmarshal(data, value)
}
