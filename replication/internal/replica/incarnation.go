package replica

import (
	"encoding/binary"
	"maps"
	"sync"
	"sync/atomic"

	"kvd/lsm"
	"kvd/replication/version"
)

// Both are in a store that was empty, also after a restart: freshKey until its node knows which of
// its lives it is in, catchingUpKey until it has what others have.
var (
	freshKey      = []byte{MetaPrefix, 'f'}
	catchingUpKey = []byte{MetaPrefix, 'b'}
)

// Startup is what a node knows of its life when that begins.
type Startup struct {
	Incarnation uint32
	Fresh       bool         // another life may have had it: no dot before others were asked
	Empty       bool         // there is nothing in the store
	CatchingUp  bool         // what a life before has stored may be missing
	treeState   treeState    // of the trees
	Trees       []StoredTree // of the life before
}

// BeginIncarnation makes the incarnation of a new life durable. database is the id of the store.
func BeginIncarnation(s Store, last uint32, database uint64, wallMillis int64) (l Startup,
	err error) {
	if err := recoverReserved(s); err != nil {
		return l, err
	}
	l.Incarnation = nextIncarnation(last, wallMillis)
	l.treeState = treeState{since: storedTreesSince(s, last, database), database: database}
	if l.treeState.since > 0 {
		l.Trees = ReadTrees(s, []byte{TreePrefix}, l.treeState.since)
	}
	if len(l.Trees) == 0 {
		l.treeState.since = l.Incarnation
	}
	var b lsm.Batch
	l.treeState.putIn(&b, l.Incarnation)
	b.Put(IncarnationKey, binary.BigEndian.AppendUint32(nil, l.Incarnation))
	if last == 0 {
		b.Put(freshKey, nil)
		b.Put(catchingUpKey, nil)
		l.Fresh, l.Empty, l.CatchingUp = true, true, true
		return l, ApplySynced(s, &b)
	}
	b.Delete(legacyTreesKey)
	if l.Fresh, err = HasKey(s, freshKey); err != nil {
		return l, err
	}
	if l.CatchingUp, err = HasKey(s, catchingUpKey); err != nil {
		return l, err
	}
	return l, ApplySynced(s, &b)
}

// confirmIncarnation makes n durable as the incarnation of this life, which is none of a life
// before.
func (r *Replica) confirmIncarnation(n uint32) error {
	if err := r.raiseIncarnation(n); err != nil {
		return err
	}
	var b lsm.Batch
	b.Delete(freshKey)
	return ApplySynced(r.store, &b)
}

// raiseIncarnation makes a greater incarnation durable and takes it.
func (r *Replica) raiseIncarnation(n uint32) error {
	r.incarnationMu.Lock()
	defer r.incarnationMu.Unlock()
	if n <= r.incarnation.Load() {
		return nil
	}
	var b lsm.Batch
	b.Put(IncarnationKey, binary.BigEndian.AppendUint32(nil, n))
	r.treeState.putIn(&b, n)
	if err := ApplySynced(r.store, &b); err != nil {
		return err
	}
	r.incarnation.Store(n)
	return nil
}

// caughtUp forgets that the store was empty. It becomes durable behind what has come since.
func (r *Replica) caughtUp() error {
	var b lsm.Batch
	b.Delete(catchingUpKey)
	return r.store.Apply(&b)
}

// peerIncarnations are the last lives of other nodes of which anything is stored here. A node that
// has lost its disk asks for them, and who answers may have been started since: so the first object
// with a dot of a life goes into the store in one batch with a record of that life.
type peerIncarnations struct {
	known atomic.Pointer[map[uint32]uint32] // incarnation by number; replaced, never changed
	mu    sync.Mutex                        // held while it is
}

// peerIncarnationPrefix begins the records: node u32, incarnation u32, no value. One for each life,
// so that it does not matter in which order two are written.
var peerIncarnationPrefix = []byte{MetaPrefix, 'l'}

func (l *peerIncarnations) load(s Store) error {
	all := make(map[uint32]uint32)
	it := s.Iter(peerIncarnationPrefix, PrefixEnd(peerIncarnationPrefix))
	for it.Next() {
		if k := it.Key()[len(peerIncarnationPrefix):]; len(k) == 8 {
			node := binary.BigEndian.Uint32(k)
			all[node] = max(all[node], binary.BigEndian.Uint32(k[4:]))
		}
	}
	l.known.Store(&all)
	return it.Close()
}

// of is the last life of a node that is known, 0 for none.
func (l *peerIncarnations) of(node uint32) uint32 { return (*l.known.Load())[node] }

// addIncarnations puts records of the lives in a clock that are not in the store yet into b and
// returns them. They are known when b has been applied.
func (r *Replica) addIncarnations(b *lsm.Batch, c version.Clock) (news []version.Actor) {
	for _, d := range c {
		node, n := d.Actor.Node(), d.Actor.Incarnation()
		if n > r.peerIncarnations.of(node) && node != r.self.Number() {
			key := binary.BigEndian.AppendUint32(append([]byte(nil), peerIncarnationPrefix...),
				node)
			b.Put(binary.BigEndian.AppendUint32(key, n), nil)
			news = append(news, d.Actor)
		}
	}
	return news
}

func (l *peerIncarnations) learn(news []version.Actor) {
	if len(news) == 0 {
		return
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	all := maps.Clone(*l.known.Load())
	for _, a := range news {
		all[a.Node()] = max(all[a.Node()], a.Incarnation())
	}
	l.known.Store(&all)
}

// nextIncarnation is the one after last, and never one that a life before may have had whose disk
// is gone: the time of day makes up for what was forgotten.
func nextIncarnation(last uint32, wallMillis int64) uint32 {
	seconds := uint32(max(wallMillis/1000, 1))
	return max(last+1, seconds)
}

// IsCopiedWhileCatchingUp reports whether the store was copied from a disk that had started empty
// and was still catching up. Such a copy must not pass for a new disk, which may take a member's
// place. The catch-up marker therefore records the disk on which it was set.
func IsCopiedWhileCatchingUp(s Store, l Startup, disk uint64) (bool, error) {
	if !l.CatchingUp || disk == 0 {
		return false, nil
	}
	recorded, err := s.Get(nil, catchingUpKey)
	if err != nil || len(recorded) == DiskIDBytes {
		return err == nil && binary.BigEndian.Uint64(recorded) != disk, err
	}
	var b lsm.Batch
	b.Put(catchingUpKey, binary.BigEndian.AppendUint64(nil, disk))
	return false, s.Apply(&b)
}
