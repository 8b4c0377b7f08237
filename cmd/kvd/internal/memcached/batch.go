package memcached

import (
	"bytes"
	"context"
	"errors"
	"slices"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/memory"
	"kvd/replication/localtxn"
)

// maxResults is the maximum number of keys that one batch processes.
const maxResults = 1024

// batch is a sequence of pipelined key commands and their replies. It implements frontend.Batch.
//
// A batch first computes a result for each key, and then formats the replies from the results. A
// standalone node computes them in one transaction (Transact), and a cluster key by key (Command
// and Complete in parts.go). A batch may end early, even between the keys of one command; the
// session then starts another batch with the rest.
type batch struct {
	server *Server
	ctx    context.Context
	reqs   []request
	// results has an element for each key that has been processed, in the order of reqs.
	results   []result
	awaitsCAS bool   // some results lack their CAS value, the version that the commit assigns
	keyBuf    []byte // backing memory for storedKey
	out       []byte // the session's unsent replies
	start     int    // offset of the batch's replies in out
	meter     memory.Meter
	txn       frontend.Metered // kept here to avoid an allocation
	parts     *parts           // set by Command
	reads     int              // the requests of which ListReads has listed keys
	progress
}

// progress is what the replies of a batch cover.
type progress struct {
	done     int // number of completed commands
	doneKeys int // number of completed keys of the next command
	// lost is an error that the client cannot be told in a reply, as after a command with noreply.
	// The session reports it by closing the connection; see finish.
	lost          error
	failure       error // see frontend.Batch
	lookups, hits int   // for stats
}

func (b *batch) begin(reqs []request) {
	b.reqs = reqs
	b.start = len(b.out)
}

// end drops all references to values, which must not be retained while the connection is idle.
func (b *batch) end() {
	if b.parts != nil {
		b.parts.release()
	}
	clear(b.results)
	if cap(b.results) > frontend.MaxPipeline {
		b.results = nil
	}
	if cap(b.keyBuf) > frontend.MaxKeptKeyBytes {
		b.keyBuf = nil
	}
	*b = batch{server: b.server, ctx: b.ctx, results: b.results[:0], keyBuf: b.keyBuf,
		out: b.out}
}

// Writes reports whether any command writes. For Meter and KeepFirst, see frontend.Batch.
func (b *batch) Writes() bool {
	for i := range b.reqs {
		if b.reqs[i].writes() {
			return true
		}
	}
	return false
}

func (b *batch) Meter() *memory.Meter { return &b.meter }

func (b *batch) KeepFirst() bool {
	hasOthers := len(b.reqs) > 1
	b.reqs = b.reqs[:1]
	if hasOthers {
		b.progress = progress{}
	}
	return hasOthers
}

func (b *batch) OnlyDeletes() bool {
	return !slices.ContainsFunc(b.reqs, func(q request) bool {
		return q.writes() && q.verb != verbDelete && q.verb != verbTouch
	})
}

func (b *batch) Failure() error { return b.failure }

// storedKey returns key with the bucket prefix. The result is valid until the transaction ends.
func (b *batch) storedKey(key []byte) []byte {
	at := len(b.keyBuf)
	b.keyBuf = append(append(b.keyBuf, b.server.prefix...), key...)
	return b.keyBuf[at:len(b.keyBuf):len(b.keyBuf)]
}

// Transact executes a prefix of the batch and records its length in b.done and b.doneKeys.
func (b *batch) Transact() error {
	needs := frontend.TxnOptions{Atomicity: frontend.AtomicityEachKey, Meter: &b.meter}
	if !b.Writes() {
		needs.Atomicity = frontend.AtomicityNone
		needs.IsReadOnly = true
	}
	err := b.server.executor.Transact(b.ctx, needs, b.attempt)
	if b.awaitsCAS { // CAS values are known only after the commit
		b.format()
	}
	return err
}

// attempt is the function of a transaction, which may be retried.
func (b *batch) attempt(t frontend.Txn) error {
	b.work(t)
	if len(b.results) == 0 { // work has lacked the memory even for the first key
		b.progress = progress{}
		b.txn.Txn = nil // it holds what was read
		return memory.ErrShort
	}
	if !b.awaitsCAS {
		b.format()
		return nil
	}

	// The replies are formatted after the commit, when the values are no longer valid.
	for i := range b.results {
		b.results[i].value = bytes.Clone(b.results[i].value)
	}
	return nil
}

// work executes operations until the batch is full. It processes at least one key, unless memory is
// short.
func (b *batch) work(t frontend.Txn) {
	keys := 0
	for i := range b.reqs {
		keys += len(b.reqs[i].keys)
	}

	clear(b.results)
	// The store keeps pointers into results (see result.awaitsCAS), so the slice must not grow
	// later.
	b.results = slices.Grow(b.results[:0], min(keys, maxResults))
	b.keyBuf = b.keyBuf[:0]
	b.awaitsCAS = false
	b.meter.Begin()
	b.txn = frontend.Metered{Txn: t, Meter: &b.meter}

	valueBytes := 0
	for i := range b.reqs {
		q := &b.reqs[i]
		for j, key := range q.keys {
			n := len(b.results)
			if n == maxResults || max(t.Bytes(), valueBytes) > frontend.MaxBatchBytes {
				return
			}

			r := &b.results[:n+1][n]
			q.apply(&b.txn, b.storedKey(key), r)
			if r.err == memory.ErrShort || (r.err == localtxn.ErrTooSlow && n > 0) {
				*r = result{}
				return
			}

			b.results = b.results[:n+1]
			b.awaitsCAS = b.awaitsCAS || r.awaitsCAS
			valueBytes += len(r.value)
			if j < len(q.keys)-1 && r.failure() != nil {
				return // the other keys of the command get no results
			}
		}
	}
}

// format replaces the replies of the batch with those of its results.
func (b *batch) format() {
	b.out = b.out[:b.start]
	b.progress = progress{}
	for rest := b.results; len(rest) > 0; {
		q := &b.reqs[b.done]
		results := rest[:min(len(rest), len(q.keys))]
		rest = rest[len(results):]
		start := len(b.out)
		var err error
		hasSucceeded := false
		for i := range results {
			r := &results[i]
			if failure := r.failure(); failure != nil {
				// Report the first failure, unless a later key has an unknown outcome.
				if err == nil || frontend.IsInDoubt(failure) {
					err = failure
				}
				continue
			}

			b.out = q.appendResult(b.out, q.keys[i], r)
			hasSucceeded = true
			if q.verb == verbGet {
				b.lookups++
				if r.status == statusOK {
					b.hits++
				}
			}
		}

		if err == nil && len(results) < len(q.keys) { // the next batch continues this command
			b.doneKeys = len(results)
			return
		}

		if err != nil {
			b.out = b.out[:start]
		}
		if !b.finish(q, err, hasSucceeded) {
			return
		}
	}
}

// finish completes the reply of the next command, and reports whether other replies may follow.
// hasSucceeded tells whether the batch has processed one of the command's keys without an error.
func (b *batch) finish(q *request, err error, hasSucceeded bool) (canContinue bool) {
	b.done++
	if err == nil {
		if q.verb == verbGet && q.protocol == textProtocol {
			b.out = appendLine(b.out, "END")
		}
		return true
	}

	mayHaveWritten := q.writes() && (q.hasWritten || hasSucceeded)
	if mayHaveWritten && !frontend.IsInDoubt(err) {
		err = frontend.PartlyApplied(err)
	}

	if _, isRefused := errors.AsType[replyError](err); !isRefused {
		b.failure = frontend.WorseFailure(b.failure, err)
	}
	switch {
	case (q.isNoreply || q.returnsLoss) && isLoss(err): // no reply may report it; see request
		b.lost = err
	case q.isNoreply: // the command itself was invalid, and noreply suppresses that error
	case q.isQuiet && q.verb == verbGet:
		// Clients build a multi-key read from quiet gets, and some take any reply without a key for
		// its end. They would match the remaining replies with their next commands.
		b.out = q.appendError(b.out, err)
		b.lost = err
		return false
	default:
		b.out = q.appendError(b.out, err)
	}

	return true
}

// isLoss reports whether err means that a well-formed command was not applied: the store has
// failed, the value is too large, or the command was taken for a login and refused. A client that
// sent noreply is then disconnected.
func isLoss(err error) bool {
	if _, isRefused := errors.AsType[replyError](err); isRefused {
		return err == errTooLarge || err == errWrongPass || err == errLateLogin
	}
	return err != nil
}

// Fail replaces the replies of the batch with err, after its transaction has failed. It fails the
// commands that the transaction has completed or begun, and at least one.
func (b *batch) Fail(err error) {
	n := b.done
	if b.doneKeys > 0 || n == 0 {
		n++
	}
	b.out = b.out[:b.start]
	b.progress = progress{}
	for b.done < n {
		if !b.finish(&b.reqs[b.done], err, false) {
			return
		}
	}
}
