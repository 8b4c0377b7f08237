package replication

import (
	"time"

	"kvd/lsm"
	"kvd/replication/register"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// WorkKind is what the core wants done with the store.
type WorkKind uint8

const (
	WorkUpdate      WorkKind = iota + 1 // read, give the write a dot, merge, write
	WorkMerge                           // read, merge an object that came, write
	WorkRead                            // read one object
	WorkHint                            // note that Target is owed Key
	WorkHintScan                        // a page of what Target is owed
	WorkHintDone                        // Target has what Key held
	WorkDigests                         // keys and digests of some leaves of a partition
	WorkObjects                         // objects of some leaves of a partition, or of Entries
	WorkBuild                           // make the tree of a partition
	WorkDeleted                         // a page of the deleted keys
	WorkAgreed                          // note that all had the same of some deleted objects
	WorkCheck                           // which of some deleted objects are still the same
	WorkDrop                            // forget deleted objects that are still the same
	WorkScan                            // a page of a partition, for a client
	WorkScanDigest                      // its digest
	WorkIncarnation                     // settle which incarnation this life has
	WorkCaughtUp                        // the store has what others have
	WorkVote                            // answer a ballot of the register
	WorkAdopt                           // another topology is in force
	WorkHeirs                           // hints for nodes that hold a partition no more
	WorkRelist                          // list the deleted keys of a partition
	WorkFound                           // let this voter found the cluster
	WorkSums                            // hashes of what there is of a partition
	WorkLacking                         // a page of what a peer lacks of it
	WorkTake                            // merge the objects of such a page
	WorkKeepTree                        // keep the tree of a partition that was taken in
	WorkLeave                           // drop a page of a partition that was left
	WorkPledge                          // store to which line this node is pledged
	WorkEmpty                           // take away the bytes of values that have expired
	WorkHolding                         // count what there is of the bucket Key
	WorkAnswer                          // answer a holder: see package cas
	WorkRecords                         // a page of the records of registers
	WorkTakeRecords                     // take in such a page, when this owner comes to vote
	WorkTakeCopies                      // take in what repair has brought
	WorkDropRecords                     // forget all of a partition
	WorkComplete                        // this owner votes from then on
)

// Work is one thing to do with the store, and which part of the core waits for it. The core makes
// it, Replica.Do does it and fills Result in, and the core gets it back.
type Work struct {
	Kind WorkKind
	// Who waits: an operation of the core, or a peer that asked.
	ID   uint64
	From ring.NodeID
	For  purpose

	Part       ring.Partition
	Stamp      uint64 // of the partition, as the core knows it
	Key        []byte
	Durability lsm.Durability
	WallMillis int64 // time of day, for the stamps of writes

	// Update: the value and what its writer had seen. A blind write has seen what is here as well.
	Value     []byte
	Seen      version.Clock
	Newest    version.Stamp // of what its writer had seen
	Blind     bool
	Tombstone bool
	Expires   uint64 // when the value ends, in ms since 1970; 0: never

	// Update, merge, hint: what is done for other keys in the same batch of the store, so all or
	// nothing. Of these only what is about their key counts, and the Result.
	Others []*Work

	Object  version.Object // merge
	Targets []uint32       // update, merge: nodes that are owed the result; hints
	Target  uint32         // hint scan and done
	Digest  uint64         // hint done: of the object that was handed over
	After   []byte         // pages: start behind this key
	Lower   []byte         // scan
	Upper   []byte
	Limit   int                // entries of a page
	Adopt   *adoption          // adopt
	Leaves  *[ring.Leaves]bool // digests, objects
	Entries []entry            // agreed, check, drop, take
	Sums    sumSet             // lacking: what the peer has
	Cold    []coldRun          // take: what the peer has in its object store
	Number  uint32             // incarnation
	Gen     uint64             // drop: that of registers from then on
	Due     *due               // empty: what has ended; the next Limit of it are taken
	Ballot  *ballot            // vote, found
	Known   *register.Value    // found
	// Question of a holder: answer.
	Question *question
	// Copies: records and what follows.
	Copies *copies
	// Times of this life at which all agreed on tombstones: see Replica.deleted.
	Earliest, Latest time.Duration

	onlyDigest bool // read: the Result needs no object
	hurried    bool // must not wait: see Replica.TryDo
	byStubs    bool // see Replica.byStubs
	unsettled  bool // its keys are among those of Replica.unsettled
	late       bool // the core is told when it is durable: see Replica.isLate

	Result Result
}

// isBulk reports whether the work reads or writes many objects.
func (w *Work) isBulk() bool {
	switch w.Kind {
	case WorkBuild, WorkRelist, WorkSums, WorkLacking, WorkTake, WorkKeepTree, WorkLeave,
		WorkEmpty, WorkHolding, WorkRecords, WorkTakeRecords, WorkDropRecords:
		return true
	}
	return false
}

// doBeside does work that no request waits for, and that need not be made durable.
func (r *Replica) doBeside(w *Work) error {
	switch w.Kind {
	case WorkHeirs:
		return r.nameHeirs(w)
	case WorkRelist:
		return r.relistAll(w.Part)
	case WorkSums:
		return r.sums(w)
	case WorkKeepTree:
		p := &r.parts[w.Part]
		p.mu.Lock()
		defer p.mu.Unlock()
		r.keepTree(w.Part)
		return nil
	case WorkEmpty:
		return r.empty(w)
	case WorkHolding:
		return r.holding(w)
	}
	return nil
}

// bytes is how much the work writes at least.
func (w *Work) bytes() int {
	n := len(w.Value)
	for i := range w.Object.Siblings {
		n += len(w.Object.Siblings[i].Value)
	}
	for _, o := range w.Others {
		n += o.bytes()
	}
	return n
}

// keys is how many keys the work is about, and at(i) what it does with one of them.
func (w *Work) keys() int { return 1 + len(w.Others) }

func (w *Work) at(i int) *Work {
	if i == 0 {
		return w
	}
	return w.Others[i-1]
}

// Result is what came of a Work.
type Result struct {
	Err     error
	Object  version.Object // update, merge, read: what is there now
	Encoded []byte         // its encoding, when it was at hand
	Changed bool           // merge: the store changed
	Durable bool           // phase: false when applied, true once as durable as was asked
	Entries []entry        // pages
	Ended   []entry        // empty: keys of linearizable buckets, which their holder deletes
	More    bool           // pages: this was not all
	Any     bool           // check: something stands against forgetting in this partition
	Digest  uint64         // read; scan digest: see pageSum
	Holding wire.Holding   // holding
	Gen     uint64         // objects: of forgotten deletions, before they were read
	Later   bool           // sums: nothing more is to come now, see Replica.isBehindMarks
	Read    int            // sums, lacking: bytes that were looked at
}

// digestOf is o.Digest for who has its encoding at hand: most are hashed as they are.
func digestOf(o *version.Object, encoded []byte) uint64 {
	if len(encoded) == 0 || version.MayExpire(encoded) {
		return o.Digest()
	}
	return version.DigestOf(encoded)
}

// spareWorkMax bounds the Work that a core keeps to use again.
const spareWorkMax = 512

// newWork returns memory for the Work of a request. That was nearly half of the garbage of a write.
func (c *Core) newWork() *Work {
	last := len(c.spare) - 1
	if last < 0 {
		return new(Work)
	}
	w := c.spare[last]
	c.spare = c.spare[:last]
	return w
}

// reuse gives the core the Work of a request back that it has just been told of, if that was the
// last time. The caller has no other use for it.
func (c *Core) reuse(w *Work) {
	isOver := w.Result.Durable || w.Kind == WorkRead && !w.late
	switch w.For {
	case forPut, forGet, forPeerWrite, forPeerRead:
		if isOver && len(c.spare) < spareWorkMax {
			*w = Work{} // keep nothing alive
			c.spare = append(c.spare, w)
		}
	}
}

// entry is one object of a page.
type entry struct {
	part    ring.Partition
	key     []byte
	digest  uint64
	stamp   version.Stamp
	object  []byte // encoded; nil where only digests are asked for
	damaged bool   // hints: it cannot be read
	cold    bool   // lacking: it is in the object store
	agreed  bool   // deleted: all had it a grace ago
}

// arena keeps copies of keys and objects in chunks, for a page of them. With it, and answers that
// are made as large as they will be, one caller's scan of three nodes went from 51 to 62 MB/s.
// Whoever keeps one copy keeps its chunk.
type arena struct{ chunk []byte }

const (
	firstChunkBytes = 1 << 10
	lastChunkBytes  = 32 << 10
)

func (a *arena) copy(b []byte) []byte {
	if len(b) > cap(a.chunk)-len(a.chunk) {
		bytes := max(min(2*cap(a.chunk), lastChunkBytes), firstChunkBytes, len(b))
		a.chunk = make([]byte, 0, bytes)
	}
	at := len(a.chunk)
	a.chunk = append(a.chunk, b...)
	return a.chunk[at:len(a.chunk):len(a.chunk)]
}

// purpose tells the core what to do with a Work that is done.
type purpose uint8

const (
	forNothing   purpose = iota
	forPut               // local part of a coordinated write
	forGet               // local part of a coordinated read
	forRepair            // local part of a read repair
	forPeerWrite         // a peer's write
	forPeerRead          // a peer's read
	forHandoff           // hint replay
	forSync              // anti-entropy
	forCollect           // collecting tombstones
	forScan
	forIncarnation
	forVote
	forAdoption
	forHeirs
	forRelist
	forFounding
	forPull // what one node lacks and another has
	forLeaving
	forPledge
	forExpiry
	forBucket
	forCas
	forCover
	forRecords
	forCopies
)
