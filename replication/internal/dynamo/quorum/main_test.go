package quorum_test

import (
	"testing"

	"kvd/replication/internal/sim"
)

func TestMain(m *testing.M) { sim.MainOfMode(m) }
