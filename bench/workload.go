package bench

import (
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
)

// Kind is the type of an operation.
type Kind uint8

// The kinds of operation. A read-modify-write is one operation: a Get, then a Put of a new value.
// Add atomically increments a counter, Ping is an empty request, and Transfer is that of a [Bank].
const (
	Read Kind = iota
	Update
	Insert
	Scan
	ReadModifyWrite
	Swap // compare-and-set, retried after a conflict
	Add
	Ping
	Transfer
	kindCount
)

var kindNames = [kindCount]string{"read", "update", "insert", "scan", "rmw", "cas", "add", "ping",
	"transfer"}

func (k Kind) String() string { return kindNames[k] }

// Order is the distribution from which operations choose their keys.
type Order uint8

// The key distributions. Zipfian is scrambled, so the hot keys are spread over the key space.
const (
	Uniform    Order = iota // every loaded key with equal probability
	Zipfian                 // few loaded keys get most requests
	Latest                  // the keys inserted last get most requests
	Absent                  // keys that do not exist, between those that do
	Sequential              // every loaded key once, in key order
	Shuffled                // every loaded key once, in random order
)

// Workload is a named mix of operations. The shares of kinds sum to 1.
type Workload struct {
	Name, About string
	Order       Order
	Share       [kindCount]float64
	ScanMin     int  // pairs per scan, drawn evenly from [ScanMin, ScanMax]; -1 = to the end
	ScanMax     int  // 0 = Spec.ScanKeys
	Fill        bool // writes each loaded key once, then ends
	Writer      bool // an extra worker updates random keys during the run
	NeedsData   bool // requires the loaded keys to exist
}

// Changes reports whether the workload needs a [Changer], a target that supports atomic updates.
func (w *Workload) Changes() bool { return w.Share[Swap]+w.Share[Add] > 0 }

// Transfers reports whether the workload needs a [Bank], whose accounts [OpenAccounts] has opened.
func (w *Workload) Transfers() bool { return w.Share[Transfer] > 0 }

// Workloads returns all workloads, in the order in which they are usually run. The six YCSB
// workloads are from Cooper et al., "Benchmarking cloud serving systems with YCSB" (SoCC 2010).
func Workloads() []Workload {
	only := func(k Kind) (s [kindCount]float64) { s[k] = 1; return s }
	both := func(a Kind, share float64, b Kind) (s [kindCount]float64) {
		s[a] = share
		s[b] = 1 - share
		return s
	}

	return []Workload{
		{Name: "fillseq", About: "write every key once, in order",
			Order: Sequential, Share: only(Insert), Fill: true},
		{Name: "fillrandom", About: "write every key once, in random order",
			Order: Shuffled, Share: only(Insert), Fill: true},
		{Name: "overwrite", About: "overwrite random existing keys",
			Share: only(Update), NeedsData: true},
		{Name: "readrandom", About: "read random existing keys",
			Share: only(Read), NeedsData: true},
		{Name: "readmissing", About: "read keys that do not exist",
			Order: Absent, Share: only(Read), NeedsData: true},
		{Name: "readzipfian", About: "read existing keys with a Zipfian distribution",
			Order: Zipfian, Share: only(Read), NeedsData: true},
		{Name: "scan", About: "seek a random key and read the pairs that follow",
			Share: only(Scan), NeedsData: true},
		{Name: "fullscan", About: "read every pair in order; one operation is one pass",
			Order: Sequential, Share: only(Scan), ScanMin: -1, ScanMax: -1, NeedsData: true},
		// Spec.resolve replaces the shares of mixed according to Spec.ReadRatio.
		{Name: "mixed", About: "read and update according to --read-ratio, Zipfian",
			Order: Zipfian, Share: only(Read), NeedsData: true},
		{Name: "readwhilewriting", About: "read random keys while an extra worker overwrites",
			Share: only(Read), Writer: true, NeedsData: true},
		{Name: "ycsb-a", About: "50% read, 50% update, Zipfian",
			Order: Zipfian, Share: both(Read, 0.5, Update), NeedsData: true},
		{Name: "ycsb-b", About: "95% read, 5% update, Zipfian",
			Order: Zipfian, Share: both(Read, 0.95, Update), NeedsData: true},
		{Name: "ycsb-c", About: "read only, Zipfian",
			Order: Zipfian, Share: only(Read), NeedsData: true},
		{Name: "ycsb-d", About: "95% read of recent keys, 5% insert",
			Order: Latest, Share: both(Read, 0.95, Insert), NeedsData: true},
		{Name: "ycsb-e", About: "95% scan of 1 to 100 pairs, 5% insert, Zipfian",
			Order: Zipfian, Share: both(Scan, 0.95, Insert),
			ScanMin: 1, ScanMax: 100, NeedsData: true},
		{Name: "ycsb-f", About: "50% read, 50% read-modify-write, Zipfian",
			Order: Zipfian, Share: both(Read, 0.5, ReadModifyWrite), NeedsData: true},
		{Name: "cas", About: "compare-and-set (clusters only)",
			Share: only(Swap)},
		{Name: "counter", About: "increment counters; --keys 1 for one hot key (clusters only)",
			Share: only(Add)},
		{Name: "transfer", About: "move money between random accounts, and check the total",
			Share: only(Transfer)},
		{Name: "ping", About: "send empty requests to measure the minimum latency",
			Share: only(Ping)},
	}
}

// WorkloadByName finds a workload.
func WorkloadByName(name string) (Workload, bool) {
	for _, w := range Workloads() {
		if w.Name == name {
			return w, true
		}
	}
	return Workload{}, false
}

// WorkloadNames are the names of all workloads, separated by spaces.
func WorkloadNames() string {
	var names []string
	for _, w := range Workloads() {
		names = append(names, w.Name)
	}
	return strings.Join(names, " ")
}

// operation holds the parameters of one operation, which are chosen before it is timed.
type operation struct {
	kind   Kind
	number Number
	place  uint64 // position in the frontier, for an insert beyond the loaded keys
	count  int    // pairs of a scan
	payee  Number // of a transfer
	amount int64  // of a transfer
}

// chooser chooses the operations of one worker. It does not allocate.
type chooser struct {
	load     *Workload
	space    *Keyspace
	front    *frontier      // shared by the workers
	sequence *atomic.Uint64 // shared by the workers: next place of a fill
	limit    uint64         // end of sequence
	random   *rand.Rand
	zipf     Zipf
	// The worker updates only keys whose index % shards == shard, or any key if shards is 0.
	shard, shards uint64
}

// next chooses an operation. It reports false when a fill is complete.
func (c *chooser) next(op *operation) bool {
	op.kind = c.kind()
	switch op.kind {
	case Insert:
		return c.insert(op)
	case Transfer:
		c.transfer(op)
		return true
	case Scan:
		op.count = c.load.ScanMin
		if spread := c.load.ScanMax - c.load.ScanMin; spread > 0 {
			op.count += c.random.IntN(spread + 1)
		}
	}

	switch c.load.Order {
	case Sequential: // fills have returned above, so this is a scan from the first key
		op.number = 0
	case Absent:
		op.number = c.space.Missing(c.random.Uint64N(c.space.keys))
	case Latest:
		known := c.front.known.Load()
		op.number = c.place(known - 1 - min(known-1, c.zipf.Next(c.random)))
	case Zipfian:
		op.number = c.space.Shuffled(c.zipf.Next(c.random))
	default:
		op.number = c.space.Loaded(c.random.Uint64N(c.space.keys))
	}

	if c.shards != 0 && (op.kind == Update || op.kind == ReadModifyWrite) {
		op.number = c.nearestOwned(op.number)
	}
	return true
}

// kind draws the kind of the next operation. A workload with one kind needs no random number.
func (c *chooser) kind() Kind {
	u := -1.0 // negative until it is drawn
	for k, share := range c.load.Share {
		if share == 1 {
			return Kind(k)
		}
		if share == 0 {
			continue
		}
		if u < 0 {
			u = c.random.Float64()
		}
		u -= share
		if u < 0 {
			return Kind(k)
		}
	}

	// The shares summed to slightly less than 1 because of rounding.
	for k := kindCount - 1; ; k-- {
		if c.load.Share[k] > 0 {
			return k
		}
	}
}

func (c *chooser) insert(op *operation) bool {
	if !c.load.Fill {
		op.place = c.front.take()
		op.number = c.place(op.place)
		return true
	}
	i := c.sequence.Add(1) - 1
	if i >= c.limit {
		return false
	}
	op.number = c.space.Loaded(i)
	if c.load.Order == Shuffled {
		op.number = c.space.Shuffled(i)
	}
	return true
}

// transfer chooses two different accounts and an amount.
func (c *chooser) transfer(op *operation) {
	keys := c.space.keys
	payer := c.random.Uint64N(keys)
	op.number = c.space.Loaded(payer)
	op.payee = c.space.Loaded((payer + 1 + c.random.Uint64N(keys-1)) % keys)
	op.amount = 1 + c.random.Int64N(maxAmount)
}

// place returns the key at position i in insertion order: first the loaded keys, shuffled, and then
// the inserted keys.
func (c *chooser) place(i uint64) Number {
	if i < c.space.keys {
		return c.space.Shuffled(i)
	}
	return c.space.inserted(i - c.space.keys)
}

// nearestOwned returns a key near n in this worker's shard. Each key must have a single writer, so
// that the [Ledger] can track its versions and verify reads.
func (c *chooser) nearestOwned(n Number) Number {
	i := n.Slot()
	i = i - i%c.shards + c.shard
	if i >= c.space.keys {
		i -= c.shards
	}
	return c.space.Loaded(i)
}

// frontier tracks which inserts have completed, like YCSB's acknowledged counter. All inserts at
// positions below known have finished, so a reader of the latest key finds it unless its insert
// failed. Only the inserts in flight are stored, at most one per worker, so a stuck insert does not
// make the frontier grow.
type frontier struct {
	known  atomic.Uint64
	failed atomic.Uint64 // inserts that failed: the keys may be missing

	mu       sync.Mutex
	taken    uint64   // guarded by mu: the next place
	inFlight []uint64 // guarded by mu: positions of the inserts in flight
}

func (f *frontier) start(keys uint64) {
	f.taken = keys
	f.known.Store(keys)
}

func (f *frontier) take() uint64 {
	f.mu.Lock()
	defer f.mu.Unlock()
	place := f.taken
	f.taken++
	f.inFlight = append(f.inFlight, place)
	return place
}

// finish records the outcome of the insert at place. The frontier also advances past a failed one.
func (f *frontier) finish(place uint64, ok bool) {
	if !ok {
		f.failed.Add(1)
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	last := len(f.inFlight) - 1
	f.inFlight[slices.Index(f.inFlight, place)] = f.inFlight[last]
	f.inFlight = f.inFlight[:last]
	if place == f.known.Load() { // it was the oldest
		oldest := f.taken
		for _, p := range f.inFlight {
			oldest = min(oldest, p)
		}
		f.known.Store(oldest)
	}
}
