package settled_test

import (
	"testing"

	"kvd/replication/internal/sim"
)

func TestMain(m *testing.M) { sim.Main(m) }
