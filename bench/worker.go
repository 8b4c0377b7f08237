package bench

import (
	"encoding/binary"
	"fmt"
)

// worker executes operations sequentially on one goroutine. It does not allocate once its buffers
// have grown.
//
// A key is a [Number], which consists of a slot and a layer. The slot is the index of a loaded key,
// one that was written before the run. The layer tells whether the key is that loaded key itself,
// one that a run inserts after it, or one that is never written. In a verified run, the [Ledger]
// tracks the acknowledged version of each loaded key. The package comment has the details.
type worker struct {
	run               *runner
	choose            chooser
	pinger            Pinger
	changer           Changer
	bank              Bank
	background        bool // it is the extra writer of Workload.Writer
	samples           []sample
	serial            uint64 // version of the last write that the ledger does not track
	consecutiveErrors int    // failures since the last success
	hash              uint64 // of the data read; a deterministic run reports it, to compare stores

	key, value, read []byte
	payee            []byte // the second key of a transfer
	op               operation
	version, floor   uint64 // the version that op writes, and Ledger.floor of its key
	outcome          outcome

	// State of the current scan.
	visit       func(key, value []byte) bool // visitPair, bound once
	seen        int                          // pairs visited, also those of other key spaces
	due         uint64                       // slot of the first loaded key that may still follow
	sum         uint64                       // of key hashes, if unordered; see scancheck.go
	last        []byte                       // key of the previous pair
	interrupted bool                         // the run ended before the scan did
	scanErr     error

	_ [paddingBytes]byte // prevents false sharing with the next worker
}

// outcome is the result of one operation.
type outcome struct {
	err     error
	missing bool
	entries int // pairs read by a scan
	bytes   int // of keys and values, both directions
}

// closed runs the closed loop: it executes quota operations back to back. Zero means no limit.
func (w *worker) closed(quota uint64) {
	r := w.run
	end := int64(0)
	for n := uint64(0); quota == 0 || n < quota; n++ {
		// Check for the end before prepare. Reads of the latest key follow the frontier
		// (workload.go), the position below which all inserts have finished. It could not advance
		// past an insert that is prepared but never executed.
		isTimeUp := r.until > 0 && end >= r.until
		if r.stopped.Load() || isTimeUp {
			return
		}
		if !w.prepare() {
			return
		}

		begin := r.now()
		w.do()
		end = r.now()
		w.finish(end, end-begin)
	}
}

// open runs the open loop, and measures each latency from the operation's scheduled start.
func (w *worker) open() {
	for due := range w.run.tickets {
		if w.run.stopped.Load() || !w.prepare() {
			return
		}
		w.do()
		end := w.run.now()
		w.finish(end, end-due)
	}
}

// prepare chooses the next operation and makes its key and value. It returns false when a fill is
// complete.
func (w *worker) prepare() bool {
	op := &w.op
	if !w.choose.next(op) {
		return false
	}

	w.outcome = outcome{}
	if op.kind == Ping {
		return true
	}

	w.key = w.run.space.AppendKey(w.key[:0], op.number)
	if op.kind == Transfer {
		w.payee = w.run.space.AppendKey(w.payee[:0], op.payee)
	}
	w.floor = 0
	if w.tracked() {
		w.floor = w.run.spec.Ledger.floor(op.number.Slot())
	}
	if op.kind == Update || op.kind == Insert || op.kind == Swap {
		w.makeValue()
	}
	return true
}

// tracked reports whether the ledger tracks the key of the current operation. It tracks no key in a
// workload with Swap, Add or Transfer operations, which have keys of their own.
func (w *worker) tracked() bool {
	return w.run.spec.Ledger != nil && w.op.number.layer() == layerLoaded &&
		!w.run.load.Changes() && !w.run.load.Transfers()
}

func (w *worker) makeValue() {
	if w.tracked() {
		w.version = w.run.spec.Ledger.begin(w.op.number.Slot())
	} else {
		w.serial++
		w.version = w.serial
	}
	w.value = w.run.values.Append(w.value[:0], w.op.number, w.version)
}

// do executes the prepared operation. It is the timed part of the closed loop.
func (w *worker) do() {
	o := &w.outcome
	switch w.op.kind {
	case Read:
		w.get()

	case Update, Insert:
		o.err = w.run.target.Put(w.key, w.value)
		o.bytes = len(w.key) + len(w.value)

	case ReadModifyWrite:
		w.get()
		if o.err == nil {
			w.makeValue()
			o.err = w.run.target.Put(w.key, w.value)
			o.bytes += len(w.key) + len(w.value)
		}

	case Scan:
		w.beginScan()
		o.entries, o.err = w.run.target.Scan(w.key, w.op.count, w.visit)

	case Swap:
		o.err = w.changer.Swap(w.key, w.value)
		o.bytes = len(w.key) + len(w.value)

	case Add:
		o.err = w.changer.Add(w.key)
		o.bytes = len(w.key)

	case Transfer:
		o.err = w.bank.Transfer(w.key, w.payee, w.op.amount)
		o.bytes = len(w.key) + len(w.payee)

	case Ping:
		o.err = w.pinger.Ping()
	}
}

func (w *worker) get() {
	var found bool
	o := &w.outcome
	w.read, found, o.err = w.run.target.Get(w.read[:0], w.key)
	o.missing = !found && o.err == nil
	o.bytes = len(w.read)
	if found {
		o.bytes += len(w.key)
	}
}

// visitPair is the callback of a scan. It reads bytes of the key and the value, so that a store
// cannot avoid loading them. A scan with a negative count has no limit, so it is interrupted when
// the run ends.
func (w *worker) visitPair(key, value []byte) bool {
	w.seen++
	w.outcome.bytes += len(key) + len(value)
	w.fold(uint64(len(key))<<32 ^ uint64(len(value)))
	if len(key) >= 8 {
		w.fold(binary.LittleEndian.Uint64(key[len(key)-8:]))
	}
	if len(value) >= 8 {
		w.fold(binary.LittleEndian.Uint64(value[len(value)-8:]))
	}
	if w.run.spec.Ledger != nil && w.scanErr == nil {
		w.scanErr = w.checkPair(key, value)
	}
	w.interrupted = w.op.count < 0 && w.run.stopped.Load()
	return w.scanErr == nil && !w.interrupted
}

// fold mixes x into the hash of all data that the worker has read.
func (w *worker) fold(x uint64) { w.hash = (w.hash ^ x) * 0x9e3779b97f4a7c15 }

// finish verifies and records the operation, outside the timed part.
func (w *worker) finish(end, took int64) {
	r := w.run
	op := &w.op
	o := &w.outcome
	if op.kind == Insert && !w.choose.load.Fill {
		r.front.finish(op.place, o.err == nil)
	}

	if o.err != nil {
		r.rec.failed(op.kind, end, o.err)
		w.consecutiveErrors++
		if w.consecutiveErrors >= maxConsecutiveErrors {
			r.fail(fmt.Errorf("stopped after %d consecutive failures; last error: %w",
				w.consecutiveErrors, o.err))
		}
		return
	}

	w.consecutiveErrors = 0
	if r.hashing {
		w.fold(uint64(op.kind))
		w.foldRead()
	}
	if r.spec.Ledger != nil {
		r.fail(w.verify())
	}

	w.samples = append(w.samples, sample{
		end: end, took: took, entries: o.entries, bytes: o.bytes, kind: op.kind, missing: o.missing,
	})
	if len(w.samples) == cap(w.samples) || end-w.samples[0].end > maxSampleAge {
		w.flush()
	}
}

func (w *worker) foldRead() {
	if w.op.kind != Read && w.op.kind != ReadModifyWrite {
		return
	}
	w.fold(uint64(len(w.read)))
	for p := w.read; len(p) >= 8; p = p[8:] {
		w.fold(binary.LittleEndian.Uint64(p))
	}
}

func (w *worker) flush() {
	w.run.rec.merge(w.samples)
	w.samples = w.samples[:0]
}

// verify checks what a successful operation read, and acknowledges its write in the ledger.
func (w *worker) verify() error {
	l := w.run.spec.Ledger
	op := &w.op
	var err error
	switch op.kind {
	case Scan:
		return w.checkScan()
	case Read, ReadModifyWrite:
		err = w.checkRead()
	}
	if op.kind != Read && w.tracked() {
		l.acknowledge(op.number.Slot(), w.version)
	}
	return err
}

// checkRead verifies a read. A key may be missing in three cases:
//
//   - It is in the layer that is never written.
//   - It is a loaded key with the floor 0: the ledger has no acknowledged version of it. The floor
//     anyVersion instead means that it must exist, with an unknown version.
//   - It is an inserted key, and some insert has failed.
func (w *worker) checkRead() error {
	n := w.op.number
	if w.outcome.missing {
		switch {
		case n.layer() == layerMissing:
			return nil
		case n.layer() == layerLoaded && w.floor == anyVersion:
			return &ValueError{n, "lost: the key was loaded before the run"}
		case n.layer() == layerLoaded && w.floor != 0:
			return &ValueError{n, fmt.Sprintf("lost: version %x was acknowledged", w.floor)}
		case n.layer() != layerLoaded && w.run.front.failed.Load() == 0:
			return &ValueError{n, "lost: its insert was acknowledged"}
		}
		return nil
	}
	return w.checkVersion(n, w.floor, w.read)
}

// checkVersion verifies a value that was read for key n, and its version against floor.
func (w *worker) checkVersion(n Number, floor uint64, value []byte) error {
	version, err := CheckValue(n, value)
	switch {
	case err != nil:
		return err
	case n.layer() == layerMissing:
		return &ValueError{n, "invented: this key is never written"}
	case n.layer() != layerLoaded:
		return nil
	}
	return w.run.spec.Ledger.check(n, floor, version)
}
