package bench

import (
	"fmt"
	"math"
	"strings"
	"time"
)

// Report holds the results of one session on one machine.
type Report struct {
	Machine Machine   `json:"machine"`
	Results []*Result `json:"results"`
}

// Result holds the measurements of one run. Latencies are in microseconds.
type Result struct {
	Workload   string  `json:"workload"`
	About      string  `json:"about"`
	Target     string  `json:"target"`
	Durability string  `json:"durability,omitempty"`
	Keys       uint64  `json:"keys"`
	KeyBytes   int     `json:"key_bytes"`
	ValueBytes int     `json:"value_bytes"`
	Workers    int     `json:"workers"`
	Rate       float64 `json:"rate,omitempty"` // requested ops/s; 0 = closed loop
	WarmupSecs float64 `json:"warmup_seconds,omitempty"`
	Seed       uint64  `json:"seed"`
	Verified   bool    `json:"verified"` // every read was checked against Spec.Ledger

	ValueFormat string `json:"value_format,omitempty"`

	// The caller of Run sets these. KeyBytes does not count the prefix that the target adds.
	Cluster   *Cluster `json:"cluster,omitempty"`
	KeyPrefix string   `json:"key_prefix,omitempty"`

	Started      time.Time   `json:"started"`
	Seconds      float64     `json:"seconds"`
	SettledSecs  float64     `json:"settled_seconds,omitempty"` // time in Target.Settle
	Unstarted    uint64      `json:"unstarted,omitempty"`       // due, but never started
	Operations   []Operation `json:"operations"`
	Series       []Interval  `json:"series"`
	Hash         string      `json:"hash,omitempty"`    // of all data read, in a deterministic run
	Offence      string      `json:"offence,omitempty"` // the first wrong read
	FirstError   string      `json:"first_error,omitempty"`
	ClientBusy   float64     `json:"client_busy"`       // CPU utilization, 0 to 1
	ClientLag    float64     `json:"client_lag_p99_us"` // scheduling delay in the load generator
	AllocsPerOp  float64     `json:"allocs_per_op"`
	Warnings     []string    `json:"warnings,omitempty"`
	TargetStats  []Stat      `json:"target_stats,omitempty"`
	ComparedPing float64     `json:"p50_per_ping,omitempty"` // p50 of the reads / p50 of ping
}

// Cluster holds the members, the replication factor and the read and write quorums of a run.
type Cluster struct {
	Nodes []string `json:"nodes"`
	N     int      `json:"n"`
	R     int      `json:"r"`
	W     int      `json:"w"`
}

func (c *Cluster) String() string {
	return fmt.Sprintf("%d %s (%s), N=%d R=%d W=%d", len(c.Nodes), plural(len(c.Nodes), "node"),
		strings.Join(c.Nodes, ", "), c.N, c.R, c.W)
}

// Operation holds the statistics of one kind of operation.
type Operation struct {
	Kind          string  `json:"kind"`
	Ops           uint64  `json:"ops"`
	Errors        uint64  `json:"errors"`
	Missing       uint64  `json:"missing"` // reads of keys without value
	Entries       uint64  `json:"entries,omitempty"`
	Bytes         uint64  `json:"bytes"`
	OpsPerSecond  float64 `json:"ops_per_second"`
	MeanMicros    float64 `json:"mean_us"`
	P50Micros     float64 `json:"p50_us"`
	P90Micros     float64 `json:"p90_us"`
	P99Micros     float64 `json:"p99_us"`
	P999Micros    float64 `json:"p999_us"`
	MaxMicros     float64 `json:"max_us"`
	Curve         []Point `json:"curve"`
	EntriesPerSec float64 `json:"entries_per_second,omitempty"`
}

// Point is a point of a latency distribution: the fraction Quantile of the operations took at most
// Micros.
type Point struct {
	Quantile float64 `json:"quantile"`
	Micros   float64 `json:"us"`
}

// Interval holds the statistics of all operations that completed in one interval of a run.
type Interval struct {
	StartSeconds float64 `json:"start_seconds"`
	Seconds      float64 `json:"seconds"`
	OpsPerSecond float64 `json:"ops_per_second"`
	Errors       uint64  `json:"errors"`
	P50Micros    float64 `json:"p50_us"`
	P99Micros    float64 `json:"p99_us"`
	MaxMicros    float64 `json:"max_us"`
}

// loop describes how operations were scheduled, which determines what the latencies measure.
func (r *Result) loop() string {
	if r.Rate > 0 {
		return fmt.Sprintf("open loop at %s/s, response time", count(r.Rate))
	}
	return "closed loop, service time"
}

// Ops returns the number of successful operations.
func (r *Result) Ops() uint64 {
	var n uint64
	for i := range r.Operations {
		n += r.Operations[i].Ops
	}
	return n
}

// Errors returns the number of failed operations.
func (r *Result) Errors() uint64 {
	var n uint64
	for i := range r.Operations {
		n += r.Operations[i].Errors
	}
	return n
}

// Operation returns the statistics of kind k, or nil if the run had no such operation.
func (r *Result) Operation(k Kind) *Operation {
	for i := range r.Operations {
		if r.Operations[i].Kind == k.String() {
			return &r.Operations[i]
		}
	}
	return nil
}

// ComparePing sets ComparedPing in each result that has reads, if the report includes a ping run.
func (p *Report) ComparePing() {
	var pingMicros float64
	for _, r := range p.Results {
		if o := r.Operation(Ping); o != nil {
			pingMicros = o.P50Micros
		}
	}
	for _, r := range p.Results {
		if o := r.Operation(Read); o != nil && pingMicros > 0 {
			r.ComparedPing = math.Round(o.P50Micros/pingMicros*100) / 100
		}
	}
}

// result builds the Result of a finished run.
func (r *runner) result() *Result {
	s := &r.spec
	out := &Result{
		Workload: r.load.Name, About: r.load.About, Target: s.Target, Durability: s.Durability,
		Keys: s.Keys, KeyBytes: s.KeyBytes, ValueBytes: s.ValueBytes, Workers: s.Workers,
		Rate: s.Rate, WarmupSecs: s.Warmup.Seconds(), Seed: s.Seed, Verified: s.Ledger != nil,
		Started: r.base.UTC().Truncate(time.Second), Seconds: r.elapsed.Seconds(),
		SettledSecs: r.settled.Seconds(), Unstarted: r.late, ValueFormat: s.ValueFormat.String(),
		ClientBusy: r.usage.busy(), ClientLag: micros(int64(r.usage.wait(0.99))),
	}

	if _, ok := r.failure().(*ValueError); ok {
		out.Offence = r.failure().Error()
	}

	r.rec.fill(out)
	if ops := out.Ops(); ops > 0 {
		out.AllocsPerOp = float64(r.usage.mallocs) / float64(ops)
	}
	if r.hashing {
		out.Hash = fmt.Sprintf("%016x", mix(r.workers[0].hash))
	}
	if t, ok := r.target.(Reporter); ok {
		out.TargetStats = t.Stats()
	}
	out.Warnings = r.warnings(out)
	return out
}

// fill adds the statistics of each kind of operation, and the time series, to out.
func (r *recorder) fill(out *Result) {
	r.mu.Lock()
	defer r.mu.Unlock()

	if r.first != nil {
		out.FirstError = r.first.Error()
	}

	for k := range r.kinds {
		if t := &r.kinds[k]; t.took != nil {
			out.Operations = append(out.Operations, t.summary(Kind(k), out.Seconds))
		}
	}

	// The last interval is usually partial. If it is less than half as wide, it is merged into the
	// previous one.
	last := int64(out.Seconds*1e9) - int64(len(r.series)-1)*r.width
	if n := len(r.series); n > 1 && last < r.width/2 {
		r.series[n-2].add(r.series[n-1])
		r.series = r.series[:n-1]
		last += r.width
	}

	for i, v := range r.series {
		width := r.width
		if i == len(r.series)-1 {
			width = max(1, last)
		}
		out.Series = append(out.Series, v.summary(int64(i)*r.width, width))
	}

	// In an open loop, the histogram late records how late the dispatcher has woken up.
	if r.late != nil {
		out.ClientLag = max(out.ClientLag, micros(r.late.ValueAtQuantile(99)))
	}
}

func (t *tally) summary(k Kind, seconds float64) Operation {
	o := Operation{
		Kind: k.String(), Ops: t.ops, Errors: t.failed, Missing: t.missing, Entries: t.entries,
		Bytes: t.bytes, MaxMicros: micros(t.max),
	}
	if t.ops == 0 {
		return o
	}

	at := func(q float64) float64 { return micros(min(t.took.ValueAtQuantile(q*100), t.max)) }
	o.MeanMicros = micros(t.sum / int64(t.ops))
	o.P50Micros = at(.5)
	o.P90Micros = at(.9)
	o.P99Micros = at(.99)
	o.P999Micros = at(.999)
	if seconds > 0 {
		o.OpsPerSecond = float64(t.ops) / seconds
		o.EntriesPerSec = float64(t.entries) / seconds
	}

	// Take eight points per decade of the tail, for as long as the tail has at least one operation.
	for step := 0; ; step++ {
		rest := math.Pow(10, -float64(step)/8)
		if rest*float64(t.ops) < 1 || step > 64 {
			break
		}
		o.Curve = append(o.Curve, Point{1 - rest, at(1 - rest)})
	}
	o.Curve = append(o.Curve, Point{1 - 1/float64(t.ops+1), o.MaxMicros})
	return o
}

// Above these thresholds the load generator distorts the results, and the report warns of it.
const (
	maxLagMicros  = 1000
	maxClientBusy = 0.9
)

func (r *runner) warnings(out *Result) []string {
	var list []string
	add := func(format string, args ...any) { list = append(list, fmt.Sprintf(format, args...)) }
	if ReadMachine().Race {
		add("built with the race detector: these results are not comparable")
	}

	if out.ClientLag > maxLagMicros {
		format := "processors saturated: p99 scheduling delay is %s"
		if r.spec.Remote {
			format = "client saturated: p99 scheduling delay is %s"
		}
		add(format, duration(out.ClientLag))
	}

	if r.spec.Remote && out.ClientBusy > maxClientBusy {
		add("client saturated: it kept %.0f%% of its processors busy", 100*out.ClientBusy)
	}
	if out.Unstarted > 0 {
		add("the target fell behind: %s operations were due and never started; "+
			"latencies exclude them", count(float64(out.Unstarted)))
	}
	if n := out.Errors(); n > 0 {
		add("%s operations failed; latencies exclude them", count(float64(n)))
	}

	isTimeUp := r.spec.Duration > 0 && r.elapsed >= r.spec.Duration
	if r.load.Fill && isTimeUp && out.Ops()+out.Errors() < r.spec.Ops {
		add("--duration ended the fill after %s of %s keys; omit it to complete the fill",
			count(float64(out.Ops())), count(float64(r.spec.Ops)))
	}

	read := out.Operation(Read)
	if read != nil && read.Missing > 0 && r.load.Order != Absent {
		add("%s reads found no value", count(float64(read.Missing)))
	}
	if read != nil && read.Missing < read.Ops && r.load.Order == Absent {
		add("%s reads found a value for a key that is never written",
			count(float64(read.Ops-read.Missing)))
	}

	for _, o := range out.Operations {
		pairs := o.Entries
		if o.Kind == Read.String() {
			pairs = o.Ops - o.Missing
		}
		// The tolerance is for the few unrelated pairs that a scan may meet.
		size := float64(o.Bytes) / float64(pairs)
		want := float64(out.KeyBytes + out.ValueBytes)
		if pairs > 0 && math.Abs(size-want) > want/100 {
			add("the keys and values that were read have a mean size of %s B per pair, not %s B; "+
				"run fillrandom to store values of this size", count(size), count(want))
		}
	}

	if scan := out.Operation(Scan); scan != nil && scan.Ops > 0 && scan.Entries == 0 {
		add("the scans found no pairs")
	}
	if r.spec.Unordered && r.load.Share[Scan] > 0 && r.load.ScanMax > 0 {
		add("the target does not scan in key order: a scan reads greater keys, not the next ones")
	}
	if out.Seconds < 1 {
		add("measured for less than a second")
	}
	return list
}
