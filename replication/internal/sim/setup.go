package sim

import (
	"math/rand/v2"
	"time"

	"kvd/cmd/kvprove/simnet"
	"kvd/replication/internal/member/env"
	"kvd/replication/ring"
)

// Setup is the shape of the cluster, the workload and the enabled faults. The topology register is
// the Paxos register that stores the membership (package register), and its acceptors are the
// voters.
type Setup struct {
	Nodes, Replicas, Zones int
	Clients, Keys          int
	WriteLevel, ReadLevel  ring.Level
	Strict, Sloppy         bool // the kind of quorum that requests ask for, if any; see wire.Op
	LWW                    bool // conflicts are resolved by last-writer-wins instead of siblings
	Faults                 simnet.Faults
	Bandwidth              int64 // bytes per second in each direction of a link; 0: unlimited
	Crashes, Pauses        bool
	Cuts, OneWay           bool // the network splits in two; one direction of a link fails
	Wipes, Clocks, Slow    bool // a disk is lost; wall clocks jump; nodes and disks slow down
	FullDisks              bool // disks refuse every write for a while
	Exhausts               bool // disks fill up to their reserve, or stall
	FailedDisks            bool // disks become read-only, unreadable or corrupt
	Cold                   bool // disks have an object store, which may fail
	Deletes                bool

	Moves        bool // members join and leave
	Spares       int  // nodes that may join
	Recovers     bool // a majority of the voters is lost; no other membership changes
	Batches      bool // clients write batches of keys with one hash tag
	Bulk         bool // their batches are independent; see TestBulkSimulation
	Expires      bool // some values have a TTL; a minority of the clocks is wrong
	CAS          bool // clients use only a linearizable bucket
	Transactions bool // they send transactions too; see TestTransactionSimulation
	TwoPhase     bool // the keys of each bank are in several partitions; see DrawTwoPhase
	Snapshots    bool // they mostly read, also all tags at once; see DrawSnapshots
	Caches       bool // their bucket is a cache without a TTL or a size; see TestCacheSimulation
	// NewHistory, if set, makes the clients applications that check only their own calls.
	NewHistory func(hasSiblings, hasWrongClocks bool) History
	Watches    bool // a watcher follows the change feed of their bucket; see TestFeedSimulation

	// JudgesPeers lets package peergate reject connections. Without it, copies of disks connect,
	// and so test the defenses of the core.
	JudgesPeers bool

	Denser      int            // if not 0, divides the duration of faults and the time between them
	Late        time.Duration  // maximum extra delay of one in fifty messages
	Spread      time.Duration  // interval between the starts of the nodes
	Length      time.Duration  // of the phase with clients and faults
	Off         env.Switches   // the mechanisms that are disabled
	isScripted  bool           // see ScriptedCluster
	isSteady    bool           // see SteadyCluster
	interleaves bool           // see interleaver
	Modes       []env.ModeSpec // in addition to the built-in replication modes
}

// grace returns the tombstone grace period. Linearizable buckets do not need one.
func (c *Setup) grace() time.Duration {
	switch {
	case c.Caches:
		return 1600 * time.Millisecond // the tombstones of a cache are kept for an eighth: 200 ms
	case c.CAS:
		return 200 * time.Millisecond
	}
	return 20 * time.Second
}

// scaled divides the duration of a fault, or the time until the next one, by Denser.
func (c *Setup) scaled(d time.Duration) time.Duration { return d / time.Duration(max(c.Denser, 1)) }

// drawSetup returns a random setup whose members stay the same. The exported Draw functions adapt
// it to other workloads. They have no random source, and vary by remainders of the values drawn
// here.
func drawSetup(rng *rand.Rand) Setup {
	flip := func(p float64) bool { return rng.Float64() < p }
	s := Setup{
		Nodes:   3 + rng.IntN(7),
		Zones:   rng.IntN(4),
		Clients: 1 + rng.IntN(6),
		Keys:    1 + rng.IntN(8),
		Strict:  flip(0.3),
		LWW:     flip(0.2),
		Faults: simnet.Faults{Delay: time.Duration(50+rng.IntN(2000)) * time.Microsecond,
			Jitter: time.Duration(1+rng.IntN(20000)) * time.Microsecond},
		Crashes: flip(0.7), Pauses: flip(0.4), Cuts: flip(0.5), OneWay: flip(0.3),
		Wipes: flip(0.2), Clocks: flip(0.3), Slow: flip(0.3), FullDisks: flip(0.15),
		Deletes: flip(0.6),
		Length:  time.Duration(5+rng.IntN(20)) * time.Second,
	}

	s.Sloppy = s.Faults.Jitter.Microseconds()%2 == 0 // half of those that are not strict
	s.Replicas = min(s.Nodes, 1+rng.IntN(5))
	if flip(0.6) {
		s.Replicas = 3
	}
	if flip(0.5) {
		s.Faults.Loss = rng.Float64() * 0.1
		s.Faults.Double = rng.Float64() * 0.1
	}

	levels := []ring.Level{ring.Quorum, ring.Quorum, ring.Quorum, ring.One, ring.All}
	s.WriteLevel = levels[rng.IntN(5)]
	s.ReadLevel = levels[rng.IntN(5)]
	if s.Wipes && (s.WriteLevel == ring.One || s.Replicas < 3) {
		s.Wipes = false // the only copy of a write could be lost, which no guarantee covers
	}
	return s
}

// DrawBatches adapts a random setup to clients that write batches.
func DrawBatches(s *Setup) {
	s.Moves = true
	s.Batches = true
	s.Keys = 2 + s.Keys%5
	if s.Nodes%2 == 0 {
		DrawMoves(s)
	} else {
		s.Wipes = false
	}
}

// tagged adds a hash tag to a key that begins with k and a digit, so that batches can write it.
func (s *Setup) tagged(key string) string {
	if s.Bulk {
		return s.inBucket(bulkTags()[key[1]-'0'] + key)
	}
	return s.inBucket("{t}" + key)
}

// inBucket returns the full name of a key of the simulated clients.
func (s *Setup) inBucket(key string) string {
	if s.Watches {
		return s.watchBucket() + "/" + key
	}
	return key
}

// DrawWatching adds a watcher to one of the other setups, chosen by the drawn values.
func DrawWatching(s *Setup) {
	switch s.Faults.Delay.Microseconds() % 20 {
	case 0, 1:
		DrawExpiring(s)
		s.Length -= time.Minute // which DrawExpiring has added
	case 2, 3, 4:
		DrawBatches(s)
	case 5, 6, 7:
		DrawAtomic(s)
	case 8, 9, 10, 11:
		DrawTransactions(s)
	default:
		DrawMoves(s)
	}

	s.Watches = true
	if !s.Transactions { // the same faults in less time
		s.Denser = 3
		s.Length = s.Length / 3
	}
}

// DrawAtomic adapts a random setup to clients of a linearizable bucket.
func DrawAtomic(s *Setup) {
	s.Moves = true
	s.CAS = true
	s.Nodes = 1 + s.Nodes%5
	s.Replicas = min(s.Replicas, s.Nodes)
	s.Clients = 2 + s.Clients
	s.Keys = 1 + s.Keys%3
	s.WriteLevel = ring.Quorum
	s.Spares = s.Clients % 3
	s.Deletes = true
	s.Wipes = s.Replicas >= 3
}

// DrawCaches makes the bucket of a linearizable setup a cache, and delays some messages until long
// after the purge of a tombstone.
func DrawCaches(s *Setup) {
	choice := s.Faults.Delay.Microseconds()
	if choice%3 == 0 {
		DrawTransactions(s)
	} else {
		DrawAtomic(s)
		s.Denser = 3
		s.Length = s.Length / 3
	}
	s.Caches = true
	s.Watches = choice%4 == 0
	s.Late = 500 * time.Millisecond
}

// DrawExpiring adapts a random setup to values with a TTL.
func DrawExpiring(s *Setup) {
	s.Moves = true
	s.Expires = true
	s.Clocks = true
	s.Length += time.Minute
	if s.Nodes%2 == 0 {
		DrawMoves(s)
	} else {
		s.Wipes = false
	}
}

// DrawMoves adapts a random setup to membership changes.
func DrawMoves(s *Setup) {
	s.Moves = true
	s.Spares = 1 + s.Nodes%3
	s.Nodes = 1 + s.Nodes%5
	s.Replicas = min(s.Replicas, s.Nodes)
	s.Wipes = s.WriteLevel != ring.One && s.Replicas >= 3
	s.Length += 20 * time.Second
}

// DrawTransactions adapts a random setup to clients that also send transactions. It makes the runs
// short and dense, so that many seeds fit in a budget.
func DrawTransactions(s *Setup) {
	DrawAtomic(s)
	s.Transactions = true
	s.Denser = 8
	s.Keys = 1 + s.Keys/3
	s.Length = time.Second + s.Length/20
	s.Faults.Jitter /= 2
	s.Expires = s.Zones%2 == 0
	s.LWW = false
	if s.Strict {
		s.Late = 500 * time.Millisecond
	}
}

// isSloppy reports whether requests ask for a sloppy quorum. Strict takes precedence, so that a
// test can set it in any drawn setup.
func (s *Setup) isSloppy() bool { return s.Sloppy && !s.Strict }
