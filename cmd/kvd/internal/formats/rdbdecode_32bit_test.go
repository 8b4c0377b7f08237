//go:build 386 || arm || mips || mipsle

package formats

import (
	"bufio"
	"strings"
	"testing"
)

func TestDumpIsRefusedOn32Bits(t *testing.T) {
	source := strings.NewReader("REDIS0009\xff")
	_, err := OpenDump(t.Context(), "dump.rdb", source, bufio.NewReader(source))
	if err == nil || !strings.Contains(err.Error(), "32-bit build") {
		t.Errorf("got %v, want an error that names the 32-bit build", err)
	}
}
