package bench

import (
	"fmt"
	"math"
	"time"
)

// Limits of a run. They bound the resources that the runner itself uses.
const (
	maxValueBytes = 8 << 20
	maxWorkers    = 1 << 14
)

// Spec configures a run. Workload and Keys are required; all other fields have defaults.
type Spec struct {
	Workload   string        // one of Workloads
	Keys       uint64        // loaded keys
	KeyBytes   int           // default 16
	ValueBytes int           // default 100, negative = empty values
	Workers    int           // default 1
	Duration   time.Duration // of the measured phase; a fill may complete earlier
	Ops        uint64        // limit on total operations; may be combined with Duration
	Rate       float64       // operations to start per second (open loop); 0 = closed loop
	Warmup     time.Duration // run before measuring; fills have none
	ReadRatio  float64       // share of reads in mixed; default 0.5, negative = none
	ScanKeys   int           // pairs per scan; default 10
	Seed       uint64
	Stream     uint32  // runs that differ only in Stream make independent random choices
	Ledger     *Ledger // if not nil, every read is verified against it

	ValueFormat ValueFormat // of the values that the run writes

	Target     string // name of the store in the report
	Durability string // name of the durability class in the report
	Remote     bool   // the store runs in another process
	Unordered  bool   // the store's scans return the keys in no particular order

	Progress func(Interval) // called about once per second from one goroutine
}

// resolve applies the defaults, validates the result and looks up the workload.
func (s Spec) resolve() (Spec, Workload, error) {
	load, ok := WorkloadByName(s.Workload)
	if !ok {
		return s, load, fmt.Errorf("unknown workload %q; choose from: %s",
			s.Workload, WorkloadNames())
	}

	s.KeyBytes = orDefault(s.KeyBytes, DefaultKeyBytes)
	s.ValueBytes = max(0, orDefault(s.ValueBytes, 100))
	s.Workers = orDefault(s.Workers, 1)
	s.ScanKeys = orDefault(s.ScanKeys, 10)
	s.ReadRatio = max(0, orDefault(s.ReadRatio, 0.5))
	if err := s.check(); err != nil {
		return s, load, err
	}
	if load.Transfers() && s.Keys < 2 {
		return s, load, fmt.Errorf("a transfer needs at least two keys")
	}

	if load.Name == "mixed" {
		load.Share[Read] = s.ReadRatio
		load.Share[Update] = 1 - s.ReadRatio
	}
	if load.ScanMax == 0 {
		load.ScanMin = s.ScanKeys
		load.ScanMax = s.ScanKeys
	}
	if load.Fill {
		s.Warmup = 0
		s.Ops = min(orDefault(s.Ops, s.Keys), s.Keys)
	}

	if s.Ops == 0 && s.Duration == 0 {
		if load.ScanMax < 0 { // a full scan: one pass for each worker
			s.Ops = uint64(s.Workers)
		} else {
			s.Duration = 10 * time.Second
		}
	}
	return s, load, nil
}

func orDefault[T comparable](v, def T) T {
	var zero T
	if v == zero {
		return def
	}
	return v
}

func (s *Spec) check() error {
	switch {
	case s.ValueBytes > maxValueBytes:
		return fmt.Errorf("value size %d is out of range: must be 0 to %d bytes",
			s.ValueBytes, maxValueBytes)
	case s.Workers < 0 || s.Workers > maxWorkers:
		return fmt.Errorf("worker count %d is out of range: must be 1 to %d", s.Workers, maxWorkers)
	case s.Rate < 0 || math.IsNaN(s.Rate) || s.Rate > 1e9:
		return fmt.Errorf("rate %v is out of range: must be 0 to 1e9 per second", s.Rate)
	case s.ReadRatio > 1 || math.IsNaN(s.ReadRatio):
		return fmt.Errorf("read ratio %v is out of range: must be 0 to 1", s.ReadRatio)
	case s.ScanKeys < 1:
		return fmt.Errorf("%d keys per scan: must be at least 1", s.ScanKeys)
	case s.Duration < 0 || s.Warmup < 0:
		return fmt.Errorf("durations must not be negative")
	case s.Ledger != nil && s.ValueBytes < ValueHeaderBytes:
		return fmt.Errorf("cannot verify %d-byte values: the minimum is %d bytes",
			s.ValueBytes, ValueHeaderBytes)
	case s.Ledger != nil && uint64(len(s.Ledger.issued)) != s.Keys:
		return fmt.Errorf("the ledger has %d keys, not %d", len(s.Ledger.issued), s.Keys)
	case s.Ledger != nil && uint64(s.Workers) > s.Keys:
		return fmt.Errorf("cannot verify %d keys with %d workers: too few keys",
			s.Keys, s.Workers)
	}

	return nil
}
