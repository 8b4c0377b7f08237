package node

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"

	"kvd/lsm"
	"kvd/lsm/budget"
	"kvd/replication"
	"kvd/replication/access"
	"kvd/replication/internal/eviction"
	"kvd/replication/internal/hold"
	"kvd/replication/internal/member/background"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/standalone"
	"kvd/replication/ring"
	"kvd/replication/stats"
	"kvd/replication/wire"
)

// Options describe the program that embeds a Node.
type Options struct {
	// Version is the program version that Status reports.
	Version string
	// Transport returns the statistics of the transport for Status, as a value that can be encoded
	// as JSON. It may be nil.
	Transport func() any
	// Exposure describes how the program's listeners are protected, for Status, as a value that can
	// be encoded as JSON. It may be nil.
	Exposure func() any
	// Resources describes the use and the limits of the process's resources in the same way.
	Resources func() any
	// Backups saves the database to object stores. It is nil if backups are not supported.
	Backups Backups
	// AllowDestination checks a checkpoint directory or a cluster-wide backup location that a
	// client names. Its error should match ErrBadRequest. If it is nil, all are allowed.
	AllowDestination func(where string) error
	// Certificates is the directory that will hold the cluster's certificates if the standalone
	// node is converted to a cluster. Clients on the same machine need them.
	Certificates string
	// Free returns the free space on the database's disk, in bytes. It may be nil.
	Free func() (int64, error)
	// Guard receives the node's users whenever they change. The node does not check requests
	// itself; the server in front of it does. If Guard is nil, the node uses one of its own.
	Guard *access.Guard
	// Memory is the budget for the node's requests and responses. If it is nil, there is no limit.
	Memory *budget.Memory
	// HoldsLevel keeps the feature level of the node's cluster from rising above [ring.BaseLevel],
	// so that a downgrade stays possible. For a standalone node, see [RaiseLevel].
	HoldsLevel bool
}

// Backups is implemented by a program that can back up its node's database. The results of its
// methods must be encodable as JSON.
type Backups interface {
	// Save saves the database to the object store at url, including all writes that were
	// acknowledged before moment. With takeOver, it does so even if the store is not this node's.
	Save(ctx context.Context, url string, moment time.Time, takeOver bool) (report any, err error)
	// Status describes the backups in progress and the last one, or is nil if there was none.
	Status() any
}

// Node serves client requests from one database. It implements the transport's handler interfaces.
// Call, the non-blocking methods TryCall and TryDefer, and Settle are safe for concurrent use.
//
// A Node serves two families of requests. The basic requests (wire.Request), such as get and put,
// know nothing of clusters. The cluster requests (wire.Op) have consistency levels and causal
// contexts. A standalone node serves both. The Node of a cluster member serves only what involves
// no other member.
//
// The node does not own the database. The caller closes it after the transport has finished its
// last request.
type Node struct {
	// Fixed after New.
	db             *lsm.DB
	store          *standalone.Store // user data of a standalone node
	evictor        *eviction.Evictor
	options        Options
	started        time.Time
	clock          *standaloneClock
	pageSlots      *semaphore.Weighted // see newPageSlots
	conversionWake chan struct{}       // signals the start or abort of a conversion to a cluster

	background *background.Scheduler // that of the store, or of the member
	holds      hold.Blocking         // of a standalone node

	member *Member // nil on a standalone node
	users  UsersStore
	caches func() ring.CacheBuckets

	// These fields are safe for concurrent use.
	Counters      Counters
	draining      atomic.Bool
	drained       context.Context             // done once draining is set
	endWaits      context.CancelFunc          // cancels drained
	conversionErr atomic.Pointer[error]       // why the conversion is stalled
	cacheFull     atomic.Pointer[func() bool] // see DelayCacheWrites
	leases        standalone.Leases           // the snapshots of clients
}

// Counters record the requests of a node. A cluster member adds those that its core serves.
type Counters struct {
	Malformed atomic.Uint64 // see Metrics
	Refused   atomic.Uint64 // see Metrics
	Ops       [wire.Kinds]stats.Counters
	Keys      stats.KeyWatch // finds hot keys and large keys
}

// New returns a standalone node that serves db, and loads its users. It starts no
// goroutines.
func New(db *lsm.DB, o Options) *Node {
	n := newNode(db, o)
	n.users = standaloneUsers{n.store.OpenUsers(n.Guard())}
	return n
}

// newNode returns a node without users: the caller sets Node.users, and thereby fills the guard.
func newNode(db *lsm.DB, o Options) *Node {
	if o.Guard == nil {
		o.Guard = access.NewGuard(nil)
	}

	n := &Node{db: db, options: o, started: time.Now(), conversionWake: make(chan struct{}, 1),
		pageSlots: newPageSlots(o.Memory), clock: newStandaloneClock()}
	n.drained, n.endWaits = context.WithCancel(context.Background())
	requests := func() stats.RequestTimes {
		return n.RequestTimes(wire.KindGet, wire.KindPut, wire.KindDelete, wire.KindApply,
			wire.KindChange, wire.KindTransact)
	}
	n.evictor = eviction.New(evictionStore{n.Storage()}, o.Memory.Limit())
	n.store = standalone.Open(db, standalone.Options{Free: o.Free, Requests: requests,
		Watch: &n.Counters.Keys, Memory: o.Memory, IsCacheFull: n.IsCacheFull,
		Recency: n.evictor.Recency})
	n.caches = n.store.Caches
	n.background = n.store.Scheduler()
	return n
}

// Drain makes the node reject all new requests except Ping and Status with ErrDraining. Requests in
// flight continue, except that watchers stop waiting for changes. It releases the snapshots of
// clients, and must therefore precede the closing of the database.
func (n *Node) Drain() {
	n.draining.Store(true)
	n.endWaits()
	n.leases.Close()
}

// Call serves any request. All failures, including malformed requests, are encoded in the response,
// so the error is always nil.
func (n *Node) Call(ctx context.Context, req, dst []byte) ([]byte, error) {
	if len(req) > 0 && wire.Kind(req[0]) == wire.KindUsers {
		return n.serveUsers(ctx, req, dst), nil
	}

	if len(req) > 0 && n.member == nil {
		switch wire.Kind(req[0]) {
		case wire.KindMembers, wire.KindExplain:
			return n.serveAdmin(ctx, req, dst), nil
		case wire.KindRead, wire.KindWrite, wire.KindBatch, wire.KindChange, wire.KindTransact,
			wire.KindJournal, wire.KindAwait:
			out := n.serveOp(ctx, req, dst)
			return n.ReserveResponse(budget.LeaseOf(ctx), wire.Kind(req[0]), dst, out,
				replica.MaxInlineBytes), nil
		case wire.KindPage:
			return n.serveOp(ctx, req, dst), nil
		case wire.KindSnapshot:
			return n.serveSnapshot(ctx, req, dst), nil
		case wire.KindMultiRead, wire.KindMultiWrite:
			f := MultiFuncs{Read: n.serveOps, Write: n.serveWrites}
			return n.ServeMulti(ctx, req, dst, f), nil
		case wire.KindRing: // clients of all releases recognize a standalone node by this error
			err := &wire.MessageError{Kind: wire.KindRing, Reason: "a standalone node has no ring"}
			return wire.AppendError(dst, err), nil
		}
	}

	return n.serveRequest(ctx, req, dst), nil
}

// Metrics returns the node's counters.
func (n *Node) Metrics() Metrics {
	m := Metrics{
		Malformed: n.Counters.Malformed.Load(),
		Refused:   n.Counters.Refused.Load(),
		Draining:  n.draining.Load(),
		Expired:   n.store.ExpiredCount(),
	}
	for k := wire.KindPing; k < wire.Kinds; k++ {
		if k != wire.KindMultiRead && k != wire.KindMultiWrite { // counted as their elements
			m.Ops = append(m.Ops, n.Counters.Ops[k].Snapshot(k))
		}
	}
	return m
}

// serveRequest decodes, executes and counts a basic request.
func (n *Node) serveRequest(ctx context.Context, msg, dst []byte) []byte {
	r, err := wire.DecodeRequest(msg)
	if err != nil {
		n.Counters.Malformed.Add(1)
		return wire.AppendError(dst, err)
	}
	if n.draining.Load() && r.Kind != wire.KindPing && r.Kind != wire.KindStatus {
		n.Counters.Refused.Add(1)
		return wire.AppendError(dst, wire.ErrDraining)
	}

	start := time.Now()
	out, err := n.execute(ctx, &r, dst)
	n.Counters.Ops[r.Kind].Record(time.Since(start), err == nil || errors.Is(err, lsm.ErrNotFound))
	switch {
	case err == nil:
		return out
	case r.Kind.Writes():
		return wire.AppendWriteError(dst, err)
	}
	return wire.AppendError(dst, err)
}

// execute appends the response to dst. After an error, the caller appends the error response
// instead.
func (n *Node) execute(ctx context.Context, r *wire.Request, dst []byte) ([]byte, error) {
	if r.Kind == wire.KindGet {
		out, err := n.store.AppendGetResponse(ctx, dst, r.Key)
		n.evictor.Touch(r.Key)
		n.Counters.Keys.Note(r.Key, len(out)-len(dst))
		return n.ReserveResponse(budget.LeaseOf(ctx), r.Kind, dst, out, replica.MaxInlineBytes), err
	}

	dst = append(dst, byte(wire.StatusOK))
	switch r.Kind {
	case wire.KindPut, wire.KindDelete, wire.KindApply:
		return dst, n.write(ctx, r)
	case wire.KindScan:
		return n.page(ctx, n.store.Iter, r, dst, nil)
	case wire.KindStatus:
		text, err := json.Marshal(n.Status())
		return append(dst, text...), err
	case wire.KindFlush:
		return dst, n.db.Flush()
	case wire.KindCompact:
		return dst, n.store.Compact(n.InBackground(ctx), EngineBound(r.Lower), EngineBound(r.Upper))
	case wire.KindCheckpoint:
		dir := string(r.Dir)
		if !filepath.IsAbs(dir) {
			return dst, &wire.MessageError{Kind: r.Kind, Reason: "the path must be absolute"}
		}
		if err := n.allowDestination(dir); err != nil {
			return dst, err
		}
		return dst, n.CheckpointContext(ctx, filepath.Clean(dir))
	case wire.KindBackup:
		if n.options.Backups == nil {
			return dst, &wire.MessageError{Kind: r.Kind, Reason: "this server does not support " +
				"backups"}
		}
		report, err := n.options.Backups.Save(ctx, string(r.URL), time.Unix(int64(r.Moment), 0),
			r.TakeOver)
		if err != nil {
			return dst, err
		}
		text, err := json.Marshal(report)
		return append(dst, text...), err
	case wire.KindScrub:
		report, err := n.db.Scrub(n.InBackground(ctx))
		if err != nil {
			return dst, err
		}
		text, err := json.Marshal(report)
		return append(dst, text...), err
	}

	return dst, nil
}

// write applies a write, unless a write stall would delay it beyond its deadline.
func (n *Node) write(ctx context.Context, r *wire.Request) error {
	account, err := n.reserveEntries(ctx, r.CountWrites(), len(r.Ops))
	if err != nil {
		return err
	}
	defer account.Close()

	n.Counters.Keys.NoteWrites(r)
	return tooLate(n.store.Write(ctx, r))
}

// tooLate converts the error of a write that a write stall would delay too long to ErrOverloaded.
func tooLate(err error) error {
	if errors.Is(err, lsm.ErrTooLate) {
		return fmt.Errorf("%w: %w", wire.ErrOverloaded, err)
	}
	return err
}

// iterFunc returns an iterator over the pairs in [lower, upper), in the direction of a scan.
type iterFunc = func(lower, upper []byte) *standalone.PairIter

// maxPageReadBytes limits the values that one page reads, and so its time, even if it omits them.
const maxPageReadBytes = 4 * wire.MaxPageBytes

// readPage appends one page of a scan, read from a single snapshot. For a cluster request, op
// selects the page format of that protocol; op is nil for a KindScan. isFull reports that the page
// has ended at its limit of bytes, rather than at its limit of entries or at the end of the range.
func (n *Node) readPage(ctx context.Context, newIter iterFunc, r *wire.Request, dst []byte,
	op *wire.Op) (_ []byte, isFull bool, _ error) {
	entries := uint64(wire.MaxPageEntries)
	if r.Entries > 0 {
		entries = min(entries, r.Entries)
	}

	maxBytes := wire.MaxPageBytes
	if r.Bytes > 0 && r.Bytes < wire.MaxPageBytes {
		maxBytes = int(r.Bytes)
	}

	it := newIter(EngineBound(r.Lower), EngineBound(r.Upper))
	var next []byte
	start := len(dst)
	read := 0 // of values, which the response may omit
	for it.Next() {
		size := len(it.Key())
		if !r.KeysOnly {
			size += it.ValueBytes()
			read += it.ValueBytes()
		}

		used := len(dst) - start
		if entries == 0 || (used > 0 && (used+size > maxBytes || read > maxPageReadBytes)) {
			next = it.Key()
			break
		}
		if ctx.Err() != nil {
			return dst, false, errors.Join(ctx.Err(), it.Close())
		}

		switch {
		case op != nil:
			dst = op.AppendPair(dst, it.Key(), it.Values())
		case r.KeysOnly:
			dst = wire.AppendEntry(dst, it.Key(), nil, true) // true: only the key
		default:
			dst = wire.AppendEntry(dst, it.Key(), it.Value(), false)
		}
		entries--
	}

	if op != nil && op.Reverse && next != nil {
		next = append(slices.Clip(next), 0) // an upper bound is exclusive
	}
	dst = wire.AppendPageEnd(dst, next)
	return dst, next != nil && entries > 0, it.Close()
}

// EngineBound turns the empty bound of a message into the engine's open one.
func EngineBound(b []byte) []byte {
	if len(b) == 0 {
		return nil
	}
	return b
}

// Now returns the time by which values expire. That is the local clock, unless the node is a member
// of a cluster in which a majority agrees on another time.
func (n *Node) Now() time.Time {
	now := time.Now()
	if n.member == nil {
		return now
	}
	return now.Add(time.Duration(n.member.ExpiryTime(now)-now.UnixMilli()) * time.Millisecond)
}

// diskFreeBytes returns the free space on the database's disk, or nil if it is unknown.
func (n *Node) diskFreeBytes() *int64 {
	switch d := n.db.Disk(); { // unlike Options.Free, it does not wait for a disk that hangs
	case d.CapacityBytes > 0:
		return &d.FreeBytes
	case d.Stalled > 0 || n.options.Free == nil:
		return nil
	}
	free, err := n.options.Free()
	if err != nil {
		return nil
	}
	return &free
}

// Status returns the node's status report.
func (n *Node) Status() replication.Status {
	s := replication.Status{
		Version:       n.options.Version,
		Time:          time.Now(),
		UptimeSeconds: time.Since(n.started).Seconds(),
		Draining:      n.draining.Load(),
		Requests:      map[string]uint64{},
		Engine:        n.db.Metrics(),
		DiskFreeBytes: n.diskFreeBytes(),
		Keys:          n.Counters.Keys.Report(time.Now()),
	}

	if n.store != nil {
		s.Engine.Disk.Refused += n.store.DiskRefusals()
	}
	if s.Engine.State != "healthy" {
		// Released commands match the state, including this prefix, to choose their advice.
		s.Engine.State = "lsm: " + s.Engine.State // wire value
	}

	for _, op := range n.Metrics().Ops {
		if total := op.OK + op.Failed; total > 0 {
			s.Requests[op.Kind.String()] = total
		}
	}

	if n.options.Transport != nil {
		s.Transport = n.options.Transport()
	}
	if n.options.Exposure != nil {
		s.Exposure = n.options.Exposure()
	}
	if n.options.Resources != nil {
		s.Resources = n.options.Resources()
	}
	if n.options.Backups != nil {
		s.Backup = n.options.Backups.Status()
	}

	if n.member != nil {
		r := n.member.Ring()
		r.Owners = nil
		s.Cluster = &r
	}
	s.Health = n.Health()
	return s
}

// Health returns the health of a node of a cluster, and nil for a standalone node.
func (n *Node) Health() *stats.NodeHealth {
	if n.member == nil {
		return nil
	}
	h := n.member.Health()
	return &h
}

// EstimateKeys estimates the number of keys on a standalone node without reading from disk. The
// limits of [kvd/lsm.DB.EstimateKeys] apply, and the expiry index can make a key with a TTL count
// twice. For a cluster member, use the Objects field of its ring instead.
func (n *Node) EstimateKeys() uint64 { return n.store.EstimateKeys() }

// Checkpoint writes a checkpoint of the database to dir; see [lsm.DB.Checkpoint]. The copy records
// whether it belongs to a standalone node or to a member, as [ClaimStandalone] requires.
func (n *Node) Checkpoint(dir string) error {
	return n.CheckpointContext(context.Background(), dir)
}

// CheckpointContext is like [Node.Checkpoint], but stops once ctx is done; see
// [lsm.DB.CheckpointContext].
func (n *Node) CheckpointContext(ctx context.Context, dir string) error {
	if n.member == nil {
		err := ClaimStandalone(n.db)
		if _, isOwned := errors.AsType[*ring.OwnedError](err); err != nil && !isOwned {
			return err
		}
	}
	return n.db.CheckpointContext(ctx, dir)
}

// Metrics are a node's counters since it was created. They are not read atomically, so a request in
// flight may be included in only some of them.
type Metrics struct {
	Ops       []stats.OpMetrics // by Kind, ascending
	Malformed uint64            // requests that could not be decoded
	Refused   uint64            // requests rejected while draining
	Draining  bool
	Expired   uint64 // objects with expired values purged (standalone node only)
}

// RequestTimes returns the combined latency histogram of the given kinds of requests.
func (n *Node) RequestTimes(kinds ...wire.Kind) (t stats.RequestTimes) {
	for _, k := range kinds {
		n.Counters.Ops[k].AddTo(&t)
	}
	return t
}
