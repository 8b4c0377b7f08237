package frontendtest

import (
	"fmt"
	"testing"
	"time"
)

// A read of the store would be the third round trip, after that to the leader and that of the commit.
func TestLeaderWritesWithoutAReadRequest(t *testing.T) {
	withPipelineRig(t, 3, func(t *testing.T, r *pipelineRig) {
		conn := r.process(0).dial(viaRedis)
		for i := range 6 { // different keys have different leaders
			conn.expect(t, fmt.Sprintf("SET {%d}first 1 => OK", i)) // elects the leader
			for _, format := range []string{"HSET {%d}h a 1 => 1", "HSET {%d}h b 2 => 1", "EXPIRE {%d}h 2h:s => 1",
				"HINCRBY {%d}h a 1; LPUSH {%[1]d}l x => 2 1", "DEL {%d}h => 1", "HSET {%d}h a 1 => 1",
				"EVAL return(redis.call('hincrby',KEYS[1],'a',1)) 1 {%d}h => 2"} {
				line := fmt.Sprintf(format, i)
				time.Sleep(100 * time.Millisecond) // until the replica has applied the last commit
				r.reads.Store(0)
				r.writes.Store(0)
				if conn.expect(t, line); r.reads.Load() != 0 || r.writes.Load() != 1 {
					t.Errorf("%s: %d reads and %d writes", line, r.reads.Load(), r.writes.Load())
				}
			}
		}
	})
}
