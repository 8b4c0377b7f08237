package lsm

import (
	"slices"

	"golang.org/x/sync/errgroup"

	"kvd/sstable"
)

// MultiGet returns a copy of the value of each key, in the order of keys. The value of a key that
// does not exist is nil, and an empty value is not nil. All keys are read at one point in time.
//
// MultiGet overlaps its reads from the disk (on Linux) and from the object store, so it is much
// faster than a loop of Get if the data is not in memory. If any key cannot be read, it returns
// only the error.
func (db *DB) MultiGet(keys [][]byte) ([][]byte, error) {
	g := multiGet{db: db, keys: keys}
	return g.run(nil)
}

// MultiGet is like [DB.MultiGet], but reads the snapshot.
func (s *Snapshot) MultiGet(keys [][]byte) ([][]byte, error) {
	g := multiGet{db: s.db, keys: keys}
	return g.run(s)
}

// Prefetch reads the blocks of keys into the block cache, and overlaps the reads as MultiGet does.
// It skips values of more than limit bytes and those in an object store. It ignores errors, which a
// later read of the key reports.
//
// It is meant for the kvd server; programs that embed the engine do not need it.
func (db *DB) Prefetch(keys [][]byte, limit int) {
	buffer := discardedValues.Get().(*[]byte)
	defer discardedValues.Put(buffer)
	total := 0
	read := func(key []byte, wait readTier) error {
		if total >= maxPrefetchBytes {
			return nil
		}
		value, err := db.get((*buffer)[:0], key, wait, limit)
		total += len(value)
		if cap(value) <= batchKeepBytes {
			*buffer = value
		}
		return err
	}
	for window := range slices.Chunk(keys, multiGetWindow) {
		started := make([][]byte, 0, multiGetWindow)
		for _, key := range window {
			if read(key, prefetchStart) == sstable.ErrNotCached {
				started = append(started, key)
			}
		}
		for _, key := range started {
			_ = read(key, prefetchWait)
		}
	}
}

const (
	// maxPrefetchBytes of values end a Prefetch. More might leave a small cache before their use.
	maxPrefetchBytes = 1 << 20
	// multiGetWindow is the number of disk reads that MultiGet starts before it waits for them.
	multiGetWindow = 128
	// multiGetRequests is the number of object store requests that one MultiGet has in flight.
	multiGetRequests = 16
)

// multiGet is one call of MultiGet.
type multiGet struct {
	db           *DB
	keys, values [][]byte
	state        *readState
	seq          sstable.Seq
	time         readTime
	started      []int // indexes of the keys whose disk reads are in flight
	remote       []int // indexes of the keys that need the object store
}

func (g *multiGet) run(snap *Snapshot) ([][]byte, error) {
	g.db.multiGets.RLock()
	defer g.db.multiGets.RUnlock()
	if g.state, g.seq, g.time = g.db.acquireView(); g.state == nil {
		return nil, ErrClosed
	}
	defer g.db.releaseState(g.state)
	if snap != nil {
		g.time = snap.time
		if g.seq = snap.seq; snap.closed.Load() { // after the state; see Snapshot.Get
			return nil, ErrClosed
		}
	}
	g.values = make([][]byte, len(g.keys))
	for i := range g.keys {
		if err := g.readLocal(i, readStart); err != nil {
			return nil, err
		}
		if len(g.started) < multiGetWindow && i < len(g.keys)-1 {
			continue
		}
		for _, i := range g.started {
			if err := g.readLocal(i, readLocal); err != nil {
				return nil, err
			}
		}
		g.started = g.started[:0]
	}
	if err := g.readRemote(); err != nil {
		return nil, err
	}
	return g.values, nil
}

// readLocal reads key i within the limits of wait, or queues it for a later step.
func (g *multiGet) readLocal(i int, wait readTier) error {
	cell := g.db.readers.Enter() // protects cached blocks
	err := g.read(i, wait)
	cell.Exit()
	switch err {
	case sstable.ErrNotCached:
		g.started = append(g.started, i)
	case errRemote:
		g.remote = append(g.remote, i)
	default:
		return err
	}
	return nil
}

func (g *multiGet) readRemote() error {
	if len(g.remote) == 0 {
		return nil
	}
	if err := g.db.beginCall(); err != nil { // Close must wait for the requests
		return err
	}
	defer g.db.endCall()
	group, ctx := errgroup.WithContext(g.db.ctx)
	group.SetLimit(multiGetRequests)
	for _, i := range g.remote {
		group.Go(func() error {
			if ctx.Err() != nil {
				return ErrClosed // Wait returns the first error, if that is what ended ctx
			}
			return g.read(i, readRemote)
		})
	}
	return group.Wait()
}

func (g *multiGet) read(i int, wait readTier) error {
	value, err := g.state.get([]byte{}, g.keys[i], g.seq, g.time, wait, sstable.NoLimit)
	switch err {
	case nil:
		g.values[i] = value
	case ErrNotFound:
	default:
		return err
	}
	return nil
}
