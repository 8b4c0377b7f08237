package netquic

import (
	"testing"

	"go.uber.org/goleak"
)

func TestMain(m *testing.M) {
	skipSlowTestsIfShort()
	goleak.VerifyTestMain(m)
}
