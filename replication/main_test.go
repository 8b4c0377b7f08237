package replication

import (
	"flag"
	"os"
	"runtime"
	"runtime/debug"
	"strconv"
	"testing"
)

func TestMain(m *testing.M) {
	// Simulations allocate a lot and keep little, so the default setting collects all the time.
	debug.SetGCPercent(800)
	debug.SetMemoryLimit(2 << 30)
	// Tests of clusters in real time mostly wait. They must not keep simulations from running.
	if err := flag.Set("test.parallel", strconv.Itoa(runtime.GOMAXPROCS(0)+4)); err != nil {
		panic(err)
	}
	skipSlowTestsIfShort()
	os.Exit(m.Run())
}
