package frontendtest

import (
	"context"
	"fmt"
	"math/rand/v2"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"kvd/cmd/kvd/internal/collection"
	"kvd/cmd/kvd/internal/hashpages"
	"kvd/cmd/kvprove/testform"
	"kvd/replication/client"
)

// batchKind describes how a type of collection gets a batch of elements.
type batchKind struct {
	kind         hashpages.Kind
	add, length  string
	element, has string // formats of an element with a number, and of a command that replies 1 if it exists
}

var batchKinds = []batchKind{
	{hashpages.HashKind, "HSET", "HLEN", " member-%d 1", "HGET big member-%d"},
	{hashpages.SetKind, "SADD", "SCARD", " member-%d", "SISMEMBER big member-%d"},
	{hashpages.SortedKind, "ZADD", "ZCARD", " %[1]d member-%[1]d", "ZCOUNT big %[1]d %[1]d"},
}

// load stores the collection "big" with n elements that have even numbers, as an import would.
func (b batchKind) load(c *simCluster, n int) {
	members := make([]collection.Member, n)
	for i := range members {
		members[i] = collection.Member{Score: float64(2 * i), Name: fmt.Append(nil, "member-", 2*i)}
	}
	fields := hashpages.ScoreFields(members)
	for i := 0; i < n && b.kind != hashpages.SortedKind; i++ {
		fields[i].Value = []byte("1")[:1-b.kind]
	}

	var txn client.Txn
	err := hashpages.Pairs(b.kind, []byte("atomic/big"), fields, func(key, value []byte) (err error) {
		txn.Writes = append(txn.Writes, client.TxnWrite{Key: key, Value: value})
		if len(txn.Writes) == 500 || !hashpages.IsPart(key) {
			_, err = c.process(0).store.Transact(context.Background(), txn)
			txn.Writes = nil
		}
		return err
	})
	if err != nil {
		c.t.Fatal(err)
	}
}

// batch returns a command that adds scattered elements, and their numbers.
func (b batchKind) batch(unused []int, n int) (line string, numbers []int) {
	var text strings.Builder
	for _, i := range unused[:n] {
		fmt.Fprintf(&text, b.element, 2*i+1)
		numbers = append(numbers, 2*i+1)
	}
	return b.add + " big" + text.String(), numbers
}

// Each element rewrote a page, and a commit held about 1,000 of them.
func TestBatchFitsIntoAMillionElements(t *testing.T) {
	testform.Slow(t)
	testform.SkipRace(t, "too slow")
	const stored, added = 1_000_000, 5000
	for _, b := range batchKinds {
		t.Run(b.add, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := startCluster(t, 1, 3, noFaults)
				b.load(c, stored)
				unused := rand.New(rand.NewPCG(1, 1)).Perm(stored)
				for node := range 2 { // the second batch meets staged pages
					line, numbers := b.batch(unused[node*added:], added)
					c.process(node).dial(viaRedis).expect(t, line+" => "+strconv.Itoa(added))
					other := c.process(2).dial(viaRedis)
					other.expect(t, fmt.Sprint(b.length, " big => ", stored+(node+1)*added))
					for _, n := range numbers[:20] {
						other.expect(t, fmt.Sprintf(b.has, n)+" => 1")
					}
				}
			})
		})
	}
}

// The simulation that precedes a MULTI on several hash tags refused the batch.
func TestBatchFitsInAMultiOnSeveralTags(t *testing.T) {
	testform.Slow(t)
	testform.SkipRace(t, "too slow")
	const stored, added = 300_000, 5000
	b := batchKinds[0]
	synctest.Test(t, func(t *testing.T) {
		c := startCluster(t, 1, 1, noFaults)
		b.load(c, stored)
		line, _ := b.batch(rand.New(rand.NewPCG(1, 1)).Perm(stored), added)
		c.process(0).dial(viaRedis).expect(t, fmt.Sprint(line, "; INCR other => ", added, " 1"))
	})
}

// One transaction of a batch fails, whether or not it has been applied. The pages of the others must stay invisible,
// also after later batches.
func TestInterruptedBatchHasNoEffect(t *testing.T) {
	testform.Slow(t)
	testform.SkipRace(t, "too slow")
	const stored, added = 150_000, 3000
	b := batchKinds[2]
	synctest.Test(t, func(t *testing.T) {
		var untilFault atomic.Int64
		var isApplied atomic.Bool
		c := startCluster(t, 1, 3, func(_ int, call storeCall) *fault {
			if call.method == "Transact" && call.isWrite && untilFault.Add(-1) == 0 {
				return &fault{err: client.ErrInDoubt, isForWrites: true, isApplied: isApplied.Load()}
			}
			return nil
		})
		b.load(c, stored)
		conn := c.process(1).dial(viaRedis)
		conn.expect(t, "EXPIREAT big 4000000000 => 1")

		unused := rand.New(rand.NewPCG(1, 1)).Perm(stored)
		length := stored
		present := map[int]bool{}
		for round, failing := range []int64{1, 2, 0, 2, 1, 0} {
			line, numbers := b.batch(unused[round*added:], added)
			isApplied.Store(round < 3)
			untilFault.Store(failing)
			r := fmt.Sprint(conn.call(line))
			isDone := strings.Contains(r, strconv.Itoa(added))
			if isDone != (failing == 0) || strings.Contains(r, "unknown") {
				t.Fatalf("with a failure of transaction %d: %s", failing, r)
			}
			if failing == 0 {
				length += added
			}
			for _, n := range numbers[:15] {
				present[n] = failing == 0
			}

			conn.expect(t, fmt.Sprint("ZCOUNT big -inf inf => ", length))
			conn.expect(t, "EXPIRETIME big => 4000000000")
			for n, isPresent := range present {
				count, score := "0", "nil"
				if isPresent {
					count, score = "1", strconv.Itoa(n)
				}
				conn.expect(t, fmt.Sprintf(b.has, n)+" => "+count)
				conn.expect(t, fmt.Sprint("ZSCORE big member-", n, " => ", score))
			}
		}
	})
}
