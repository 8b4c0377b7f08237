package executor

import (
	"testing"

	"kvd/cmd/kvd/internal/frontend"
)

func TestPipelinesDoNotWaitFarBelowTheAdmissionLimit(t *testing.T) {
	for _, x := range []struct {
		memory               int64
		concurrent, admitted int64 // pipelines at full width, and the node's limit
	}{{4 << 30, 190, 4096}, {32 << 20, 28, 512}, {1 << 20, 1, 16}, {0, 64, 2048}} {
		if n := maxChains(x.memory); n < x.concurrent*frontend.MaxConcurrent || n > x.admitted {
			t.Errorf("budget %d: pipelines may run %d chains", x.memory, n)
		}
	}
}
