package frontendtest

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"kvd/replication/wire"
)

// startRefusingLeader returns a connection to a cluster whose only leader refuses all commands, as one of version 1.2
// does with several keys until it has heard of feature level 10. The channel receives their requests.
func startRefusingLeader(t *testing.T) (*connection, chan []byte) {
	p := startHeldCluster(t, 1, noFaults).process(0)
	requests := make(chan []byte, 16)
	p.node.HandleInvocations(func(_ context.Context, _ time.Time, payload []byte) []byte {
		requests <- slices.Clone(payload)
		return wire.AppendText([]byte{'e'}, wire.StatusTxnUnsupported, wire.ErrTxnUnsupported)
	})
	return p.dial(viaRedis), requests
}

func TestCommandRunsAtItsSenderIfTheLeaderLacksTransactions(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		conn, requests := startRefusingLeader(t)
		conn.expect(t, "MSETNX {t}a 1 {t}b 2 => 1", "MSETNX {t}b 3 {t}c 4 => 0", "APPEND {t}a x => 2")
		if len(requests) != 3 {
			t.Errorf("the leader has received %d requests for 3 commands", len(requests))
		}
		conn.expect(t, "GET {t}a => 1x", "GET {t}b => 2", "EXISTS {t}c => 0")
	})
}

// A leader of version 1.2 takes 1 for a script, 2 for a demand to raise the feature level, and 4 for a writer.
func TestRequestsHaveTheModeBitsOfOldLeaders(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		conn, requests := startRefusingLeader(t)
		for command, want := range map[string]byte{
			"EXISTS {t}a {t}b => 0":         0,
			"EVAL_RO return(7) 1 {t}a => 7": 1,
			"APPEND {t}c x => 1":            4,
			"EVAL return(7) 1 {t}a => 7":    5,
		} {
			conn.expect(t, command)
			if len(requests) != 1 {
				t.Fatalf("%s: the leader has received %d requests", command, len(requests))
			}
			// The upper five bits limit the size of the result.
			if request := <-requests; request[0] != 'x' || request[1]&7 != want {
				t.Errorf("%s: the request begins with %q and mode %d, want %d", command, request[0], request[1]&7, want)
			}
		}
	})
}
