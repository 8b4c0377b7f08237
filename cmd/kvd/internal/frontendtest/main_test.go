package frontendtest

import (
	"os"
	"runtime/debug"
	"testing"
)

func TestMain(m *testing.M) {
	// These tests allocate a lot and keep little, so the default setting collects all the time.
	debug.SetGCPercent(400)
	os.Exit(m.Run())
}
