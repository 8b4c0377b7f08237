package frontendtest

import (
	"testing"
	"testing/synctest"
)

// A session is extended while another client logs out: the delete comes between the command's read and its write.
func TestChangeOfExpiryUndoesNoDelete(t *testing.T) {
	t.Parallel()
	deletes := &fault{name: "after a delete", conflicts: true, deletes: true, isForWrites: true}
	synctest.Test(t, func(t *testing.T) {
		b := newBench(t, lwwBucket, true)
		for p, lines := range map[protocol][]string{
			viaRedis:     {"EXPIRE a 2h:s", "PERSIST a", "GETEX a EX 2h:s"},
			viaMemcached: {"touch a 2h:s", "gat 2h:s a"},
		} {
			for _, line := range lines {
				run := func(faults plan) (r reply, sites []site) {
					b.must("SET a session EX 1h:s")
					sites = b.during(faults, func() { r = b.client(p).call(line) })
					return r, sites
				}
				_, sites := run(plan{})
				write := sites[len(sites)-1]
				r, _ := run(plan{write: deletes})
				if left := b.must("GET a"); !write.isWrite || r.outcome != executed || left != "nil" {
					t.Errorf("%s replies %v, and leaves %s after its call of %s", line, r, left, write.method)
				}
			}
		}
	})
}
