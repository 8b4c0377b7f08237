package wire

import (
	"encoding/binary"
	"errors"
	"math"
	"testing"

	"kvd/lsm/kv"
)

func TestReportedSizeDoesNotOverflow(t *testing.T) {
	for _, size := range []uint64{1 << 31, 1<<32 + 5} {
		_, err := DecodeResponse(binary.AppendUvarint([]byte{byte(StatusValueSize)}, size))
		if e, ok := errors.AsType[*kv.ValueSizeError](err); !ok || int64(e.Bytes) != int64(min(size, math.MaxInt)) {
			t.Errorf("size %d: got %v", size, err)
		}
	}
}
