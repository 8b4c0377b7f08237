package replica

import (
	"errors"

	"kvd/lsm"
	"kvd/replication/internal/cas"
	"kvd/replication/version"
)

// Probe reads the object that a key has under a given stamp; see stamp.go.
type Probe struct {
	Key   []byte
	Epoch uint64 // of the partition
	Stamp uint64 // from a Report that precedes the Work
	Leaf
	Index int32 // for the caller

	// The results.
	Outcome    ProbeOutcome
	Object     []byte // encoded; empty if the key has none
	Generation uint64 // see cas.Record.Revision
}

// ProbeOutcome is the result of a Probe. These are wire values.
type ProbeOutcome uint8

const (
	ProbeRead     ProbeOutcome = 0
	ProbeChanged  ProbeOutcome = 1 // the leaf has another stamp by now
	ProbeLarge    ProbeOutcome = 2 // the object exceeds MaxInlineBytes
	ProbeUnread   ProbeOutcome = 3 // it is remote, unreadable, or must not leave the node yet
	ProbeUncached ProbeOutcome = 4 // it needs a Work that reads the disk
	ProbeLeft     ProbeOutcome = 5 // the Work had read enough already
)

const (
	// maxProbedBytes ends a Work. Nothing is reserved for its objects until the core has them.
	maxProbedBytes = 256 << 10
	// MaxDiskProbes limits a Work that reads the disk.
	MaxDiskProbes = 64
	// maxProbeChunkBytes limits the memory that one retained object keeps alive.
	maxProbeChunkBytes = 32 << 10
)

// ProbeWork is a WorkProbe with its state.
type ProbeWork struct {
	all           []Probe
	needsPrefetch bool
	isPrefetched  bool
	state         any // see SetProbeState

	// These save allocations.
	work   Work
	name   [64]byte
	object [usualObjectBytes]byte
}

const usualObjectBytes = 160

// Init returns the Work that executes probes. Unless fromDisk is set, it reads only memory.
func (p *ProbeWork) Init(probes []Probe, fromDisk bool) *Work {
	p.all, p.needsPrefetch = probes, fromDisk
	p.work.Kind, p.work.probes = WorkProbe, p
	return &p.work
}

// ProbesOf returns the probes of a WorkProbe.
func ProbesOf(w *Work) []Probe { return w.probes.all }

// SetProbeState attaches the state of a caller that has no operation to keep it in.
func SetProbeState(w *Work, state any) { w.probes.state = state }

// ProbeState returns the argument of SetProbeState.
func ProbeState(w *Work) any { return w.probes.state }

// probe executes a WorkProbe.
func (r *Replica) probe(w *Work) error {
	list := w.probes
	if list.needsPrefetch && w.noWait {
		w.isUncached = true
		return errWouldWait
	}

	name, free := list.name[:0], list.object[:0]
	if len(list.all) > 1 {
		free = make([]byte, 0, min(len(list.all)*usualObjectBytes, maxProbeChunkBytes))
	}
	total := 0
	for i := range list.all {
		p := &list.all[i]
		if total > maxProbedBytes {
			p.Outcome = ProbeLeft
			continue
		}

		name = AppendDataKey(name[:0], p.Part, p.Key)
		p.Object, p.Outcome = r.objects.readProbed(list, free, name)
		size := len(p.Object)
		total += size
		if size <= cap(free) {
			free = free[size:size:cap(free)]
		} else if left := len(list.all) - i - 1; size < maxProbeChunkBytes/4 {
			free = make([]byte, 0, min(left*size*5/4, maxProbeChunkBytes))
		}
		if p.Outcome == ProbeRead {
			p.Outcome = r.confirmProbed(p)
		}
	}
	return nil
}

// readProbed appends the object under a storage key to dst.
func (st *objectStore) readProbed(list *ProbeWork, dst, name []byte) ([]byte, ProbeOutcome) {
	object, done, err := st.store.TryGet(dst, name)
	switch engine, isEngine := st.store.(EngineStore); {
	case done:
	case list.isPrefetched && !st.hasRemote:
		return nil, ProbeLarge
	case list.isPrefetched:
		return nil, ProbeUnread
	case !list.needsPrefetch:
		return nil, ProbeUncached
	case isEngine:
		object, err = engine.DB.Hooks().GetAtMost(dst, name, MaxInlineBytes)
	default:
		object, err = st.store.Get(dst, name)
	}

	switch _, isLarge := err.(*lsm.LimitError); {
	case err == nil:
		return object[:len(object):len(object)], ProbeRead
	case errors.Is(err, lsm.ErrNotFound):
		return nil, ProbeRead
	case isLarge:
		return nil, ProbeLarge
	}
	return nil, ProbeUnread
}

// confirmProbed checks that the object that has just been read is the one under the probe's stamp.
func (r *Replica) confirmProbed(p *Probe) ProbeOutcome {
	floors := r.objects.floorsOf(p.Part)
	var report Report
	if report, p.Generation = r.report(p.Leaf, p.Epoch); report.Stamp != p.Stamp {
		return ProbeChanged
	}
	if !p.IsRecord && r.writer.unsynced.has(p.Key) {
		return ProbeUnread
	}

	if p.IsRecord && len(floors.Floors) > 0 && len(p.Object) > 0 {
		var arena version.Arena
		o, _ := arena.DecodeObject(p.Object) // the reader notices a malformed one
		if rec, _ := cas.RecordOf(o); floors.Covers(p.Key, uint64(rec.At)) {
			p.Object = nil // it only awaits the sweep
		}
	}
	return ProbeRead
}
