package bench

// Target is a store under load. All workers call its methods concurrently. The durability of writes
// is fixed when the Target is created.
type Target interface {
	// Put writes one pair. It must not retain the slices.
	Put(key, value []byte) error
	// Get appends the value to dst. A missing key is not an error; found is then false.
	Get(dst, key []byte) (value []byte, found bool, err error)
	// Scan calls fn for up to n pairs at or after start in key order (all of them when n < 0)
	// until it returns false, and returns how many there were. The slices are valid inside fn only.
	// With Spec.Unordered, they may be any pairs at or after start, in any order.
	Scan(start []byte, n int, fn func(key, value []byte) bool) (int, error)
	// Settle waits until the store has finished the background work that earlier writes caused.
	Settle() error
	Close() error
}

// Pinger is a Target that supports an empty request, whose latency is a lower bound for all others.
type Pinger interface{ Ping() error }

// Changer is a Target that supports atomic updates. They use a different set of keys than Put.
type Changer interface {
	// Swap writes a pair with compare-and-set on the version that this Target last saw. After a
	// conflict, it retries with the current version.
	Swap(key, value []byte) error
	// Add atomically increments a counter.
	Add(key []byte) error
}

// Reporter is a Target with its own statistics for the report. Stats returns the changes since its
// previous call. The runner calls it before and after the measured phase.
type Reporter interface{ Stats() []Stat }

// Stat is a named, formatted value in a report.
type Stat struct {
	Name  string `json:"name"`
	Value string `json:"value"`
}
