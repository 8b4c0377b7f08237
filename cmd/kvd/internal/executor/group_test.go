package executor

import (
	"testing"

	"kvd/cmd/kvd/internal/frontend"
)

func TestPipelinesAreNotSerializedFarBelowTheAdmissionLimit(t *testing.T) {
	for _, x := range []struct {
		memory                int64
		concurrent, all, most int64 // pipelines at full width, all pipelines, and the node's limit
	}{{4 << 30, 190, 1000, 4096}, {32 << 20, 16, 250, 512}, {0, 64, 1000, 2048}} {
		var running int64
		for i := range x.all {
			n := maxChains(running, x.memory)
			if running += int64(n); i < x.concurrent && n < frontend.MaxConcurrent || running > x.most {
				t.Fatalf("budget %d: pipeline %d runs %d chains of %d in all", x.memory, i, n, running)
			}
		}
	}
}
