package cluster

import (
	"flag"
	"runtime"
	"runtime/debug"
	"strconv"
	"testing"
)

func TestMain(m *testing.M) {
	// Tests of clusters in real time mostly wait, so many of them run in parallel.
	if err := flag.Set("test.parallel", strconv.Itoa(runtime.GOMAXPROCS(0)+4)); err != nil {
		panic(err)
	}
	// They allocate a lot and keep little, so the default setting would collect all the time.
	debug.SetGCPercent(800)
	debug.SetMemoryLimit(2 << 30)
	m.Run()
}
