package lsm

import (
	"context"
	"errors"
	"io/fs"
	"math"
	"sync"

	"kvd/lsm/internal/manifest"
	"kvd/lsm/vfs"
)

// This file withdraws the claims of a copy (tier_claims.go) once neither it nor one of its
// checkpoints needs an object of that owner.

// claimTable is the SSTable number of a dropped object that stands for all claims of this database
// to one owner's objects. Its object number is that owner's ID. Like any dropped object, it
// survives a restart and waits for Tier.Keep, during which a copy of this copy can be started.
const claimTable = math.MaxUint64

// loans tracks the tail files of the objects that this database has from other owners.
//
// That need not be durable. A database never gains such objects, so each checkpoint that needs any
// has a link to all tail files that are left. A crash before dropUnused only leaves a claim.
type loans struct {
	mu      sync.Mutex
	byOwner map[uint64]*loan
}

type loan struct {
	tails          map[string]bool // the paths of those that the cleaner has not removed
	isCheckpointed bool            // a removed one had another link
}

// add notes a tail file. The caller holds a version that lists its SSTable.
func (l *loans) add(owner uint64, tail string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.byOwner == nil {
		l.byOwner = make(map[uint64]*loan)
	}
	if l.byOwner[owner] == nil {
		l.byOwner[owner] = &loan{tails: make(map[string]bool)}
	}
	l.byOwner[owner].tails[tail] = true
}

// drop is called before the tail file of an obsolete SSTable is removed.
func (l *loans) drop(t *table) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if loan := l.byOwner[t.meta.Object.Owner]; loan != nil && loan.tails[t.name] {
		delete(loan.tails, t.name)
		loan.isCheckpointed = loan.isCheckpointed || mayBeLinked(t.db.opts.FS, t.name)
	}
}

// unneeded returns the owners to whose objects no checkpoint refers, and for each of whose
// remaining tail files isNeeded reports false.
func (l *loans) unneeded(isNeeded func(tail string) bool) (owners []uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for owner, loan := range l.byOwner {
		needed := loan.isCheckpointed
		for tail := range loan.tails {
			needed = needed || isNeeded(tail)
		}
		if !needed {
			owners = append(owners, owner)
		}
	}
	return owners
}

func (l *loans) forget(owner uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	delete(l.byOwner, owner)
}

// mayBeLinked reports whether a file has another hard link, or whether that cannot be determined.
func mayBeLinked(fsys vfs.FS, name string) bool {
	file, err := vfs.StatInode(fsys, name)
	if err != nil {
		return !errors.Is(err, fs.ErrNotExist)
	}
	return file.Links != 1
}

// unused returns, as dropped objects, the claims to the owners whose last SSTable has been removed.
func (c *claimant) unused(age int64) (dropped []manifest.DroppedObject) {
	for _, owner := range c.loans.unneeded(func(string) bool { return true }) {
		dropped = append(dropped, manifest.DroppedObject{Table: claimTable, Object: owner, At: age})
	}
	return dropped
}

// dropUnused records the unused claims in the manifest. Close does that too.
func (c *claimant) dropUnused(age int64) error {
	dropped := c.unused(age)
	if len(dropped) == 0 {
		return nil
	}
	e := &manifest.Edit{DroppedObjects: dropped, Age: c.tm.db.age()}
	if err := c.tm.db.install(e, nil); err != nil {
		return err
	}
	for _, d := range dropped {
		c.loans.forget(d.Object)
	}
	return nil
}

// withdrawAll deletes the claims that are not yet dropped, unless a checkpoint may need them.
func (c *claimant) withdrawAll(ctx context.Context) error {
	isLinked := func(tail string) bool { return mayBeLinked(c.tm.db.opts.FS, tail) }
	for _, owner := range c.loans.unneeded(isLinked) {
		if err := c.withdraw(ctx, owner); err != nil {
			return err
		}
	}
	return nil
}

// withdraw deletes the claims of this database to one owner's objects.
func (c *claimant) withdraw(ctx context.Context, owner uint64) error {
	c.mu.Lock()
	defer c.mu.Unlock()

	own, _, err := c.listClaims(ctx, owner, manifest.ClaimPrefix(owner, c.tm.owner.Load()))
	if err != nil {
		return err
	}
	for name := range own {
		if err := c.tm.deleteObject(ctx, name); err != nil {
			return err
		}
	}
	return nil
}
