package frontendtest

import (
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
)

// exception is a condition under which a write may end with an unknown outcome.
type exception struct {
	manual string          // how its item in the manual begins
	strike func(m *matrix) // nil if this package cannot create the condition
	via    int
	writes []operation // nil means a sample of all
}

// exceptions has all conditions that the failover matrix leaves out.
var exceptions = []exception{
	{manual: "Several nodes fail", via: 1, strike: func(m *matrix) { m.crash(victim); m.crash(2) }},
	{manual: "A Redis, memcached or HTTP client loses its own node", via: victim, strike: crashVictim},
	{manual: "A Redis, memcached or HTTP client loses its own node", via: victim,
		strike: func(m *matrix) { m.cutFromPeers(victim) }},
	{manual: "The result of a linearizable write is [too large", via: 1, strike: crashVictim,
		writes: withPadding(121<<10, "GETSET a 7", "GETDEL a", "LPOP a")},
	{manual: "A linearizable key does not exist"},          // see the rule on purges in package attempt
	{manual: "In a `siblings` or `lww` bucket, the key"},   // see TestRepeatedPutDoesNotReviveADeletedKey
	{manual: "A key in a `siblings` bucket has [too many"}, // see the tests of package quorum
}

func withPadding(bytes int, lines ...string) (all []operation) {
	for _, line := range lines {
		o := newOperation(viaRedis, line)
		o.paddingBytes = bytes
		all = append(all, o)
	}
	return all
}

// Each exception is real, and even then every reply is true.
func TestExceptionsLeaveOutcomesUnknown(t *testing.T) {
	testform.Slow(t)
	testform.SkipRace(t, "the failover matrix runs the same code")
	t.Parallel()
	for _, e := range exceptions {
		if e.strike == nil {
			continue
		}
		t.Run(e.manual, func(t *testing.T) {
			t.Parallel()
			inMatrix(t, false, func(m *matrix) {
				writes := e.writes
				if writes == nil {
					writes = slices.DeleteFunc(sampleOf(m.rng, operations(), 4), func(o operation) bool {
						return o.result != "" || o.isSecondary || o.bucket == feedBucket
					})
				}
				var trials []*trial
				for _, o := range m.measure(writes) {
					trials = append(trials, m.inFlight(o, e.via, 0), m.inFlight(o, e.via, m.rng.IntN(o.ticks+1)))
				}
				m.strike(nodeFault{strike: e.strike}, trials, func(t *trial) {
					t.execute()
					t.checkResponse()
				})
				m.recover()
				time.Sleep(3 * time.Second)
				concurrently(trials, func(t *trial) { t.checkKeys(1) })
				if !slices.ContainsFunc(trials, func(t *trial) bool { return t.response.has(unknown) }) {
					m.t.Errorf("the outcomes of all %d writes are known: remove the exception", len(trials))
				}
			})
		})
	}
}

func TestManualListsTheExceptionsOfTheFailoverMatrix(t *testing.T) {
	page, err := os.ReadFile("../../../../docs/reference/further-guarantees.md")
	if err != nil {
		t.Fatal(err)
	}
	_, list, _ := strings.Cut(strings.ReplaceAll(string(page), "\r", ""), "unknown only in these cases:\n\n- ")
	list, _, _ = strings.Cut(list, "\n\n")
	items := strings.Split(list, "\n- ")
	// One item may cover several conditions.
	distinct := slices.CompactFunc(slices.Clone(exceptions), func(a, b exception) bool { return a.manual == b.manual })
	if !slices.EqualFunc(items, distinct, func(item string, e exception) bool {
		return strings.HasPrefix(item, e.manual)
	}) {
		t.Errorf("the exceptions under Unknown outcomes differ from those of the test: %q", items)
	}
}
