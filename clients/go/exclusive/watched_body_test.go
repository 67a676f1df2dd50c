package exclusive

import (
	"io"
	"testing"
)

func TestAForwardedBodyStaysAtItsEndAfterTheServerClosesIt(t *testing.T) {
	reader, writer := io.Pipe()
	_ = writer.Close()
	body := &watchedBody{ReadCloser: reader}
	for range 2 {
		if _, err := body.Read(make([]byte, 1)); err != io.EOF {
			t.Fatalf("got %v, want EOF", err)
		}
		_ = reader.Close()
	}
}
