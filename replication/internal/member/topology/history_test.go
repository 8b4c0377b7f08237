package topology

import (
	"bytes"
	"testing"
)

func FuzzHistoryMessage(f *testing.F) {
	f.Add(historyMessage{stepAnnounce, 2, 3}.encode())
	f.Fuzz(func(t *testing.T, b []byte) {
		if m, isValid := decodeHistoryMessage(b); isValid && !bytes.Equal(m.encode(), b) {
			t.Errorf("%+v changes when it is encoded", m)
		}
	})
}
