package memcached

import (
	"fmt"
	"io"
	"math"
	"strings"
	"testing"
	"testing/iotest"
)

// The size of such a data block plus its CRLF overflows a 32-bit int. The block is too large, so it
// must be discarded like any other, and nothing in it may run as a command.
func TestLargestDataBlockSizeDoesNotOverflow(t *testing.T) {
	for size := int64(math.MaxInt32 - 2); size <= math.MaxInt32; size++ {
		input := fmt.Sprintf("append k 0 0 %d\r\n\r\ndelete k\r\n", size)
		got, err := readAll(iotest.OneByteReader(strings.NewReader(input)))
		if err != io.EOF || len(got) != 1 || !strings.Contains(got[0], "too large") {
			t.Errorf("size %d: parsed %q, %v; want one error about the size, then EOF", size, got, err)
		}
	}
}
