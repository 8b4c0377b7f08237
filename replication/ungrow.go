package replication

import (
	"bytes"
	"context"
	"errors"

	"kvd/lsm"
	"kvd/lsm/kv"
	"kvd/replication/internal/replica"
	"kvd/replication/ring"
)

var (
	errNotGrowing = errors.New("nothing to abort: the node is standalone and is not being " +
		"converted to a cluster")
	errAllCopied = errors.New("too late to abort: all data is copied, and the node is becoming " +
		"the first member of its cluster")
)

// StopGrowing aborts the conversion to a cluster. Grow then deletes the copies that it has made.
func (p *Pairs) StopGrowing() error {
	g := &p.growth
	g.starting.Lock()
	defer g.starting.Unlock()
	g.mu.Lock()
	defer g.mu.Unlock()
	err := g.canStop()
	if err == nil {
		err = p.turn(g.self, takingBack)
	}
	if err == nil {
		g.limited = false
	}
	return err
}

// CanStopGrowing returns the error that StopGrowing would return, without aborting anything.
func (p *Pairs) CanStopGrowing() error {
	p.growth.mu.RLock()
	defer p.growth.mu.RUnlock()
	return p.growth.canStop()
}

func (g *growth) canStop() error {
	switch {
	case g.err != nil:
		return g.err
	case g.self == "":
		return errNotGrowing
	case g.course == allCopied:
		return errAllCopied
	}
	return nil
}

// takeBackPage removes the copies of the last pairs before the cursor. The caller holds the lock.
func (p *Pairs) takeBackPage(ctx context.Context) (pairs int, err error) {
	g := &p.growth
	var b lsm.Batch
	was := g.cursor
	it := p.db.NewIter(lsm.IterOptions{Lower: p.lower(nil), Upper: append(p.lower(was), 0)})
	ok := len(was) > 0 && it.Last()
	for ; ok && pairs < copiedPairs; ok = it.Prev() {
		key := it.Key()[len(underAlone):]
		kv.DeleteUnder(&b, replica.AppendDataKey(nil, ring.PartitionOf(key), nil), key)
		pairs++
	}
	g.cursor = nil
	if ok {
		g.cursor = bytes.Clone(it.Key()[len(underAlone):])
	}
	if err := errors.Join(it.Err(), it.Close()); err != nil {
		g.cursor = was
		return 0, err
	}
	isDone := g.cursor == nil
	if isDone {
		b.Delete(growthKey)
	} else {
		b.Put(growthKey, g.record())
	}
	g.moved.Add(int64(b.Bytes()))
	err = p.db.ApplyContext(ctx, &b, lsm.NoSync)
	switch {
	case err != nil && !errors.Is(err, lsm.ErrInDoubt):
		g.cursor = was
	case isDone:
		g.self, g.course = "", copying
	}
	return -pairs, err
}
