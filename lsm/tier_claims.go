package lsm

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/internal/manifest"
	"kvd/lsm/internal/remote"
	"kvd/lsm/vfs"
)

// claimant keeps the original of a database from deleting the objects that this copy reads.
//
// A copy has its own owner ID (tier_owner.go), but its first SSTables are the objects of another
// owner, or of several if it is a copy of a copy. It lists them in a claim, a small object under
// that owner's prefix; see manifest.Claim. The owner reads all claims before it deletes anything
// (honorClaims), and goes on deleting the objects that they do not list.
//
// A claim neither expires nor shrinks, because the copy may be stopped for any time, and its
// checkpoints need the objects that it has dropped since. It ends when the copy withdraws it
// (tier_withdraw.go), or when an operator deletes it. A running copy restores a missing claim at
// its next reconcile.
//
// A checkpoint that has been opened is deleted without notice, and must not leave a claim that
// holds objects forever. It cannot tell whether its tail files are still hard links to the owner's,
// so its claim identifies them. If they are, the owner relies on their link counts instead.
type claimant struct {
	tm *tierManager

	mu      sync.Mutex            // held while claims are written or withdrawn
	failure atomic.Pointer[error] // of the last claimAll, or nil
	loans   loans
}

// claimAfterOpen claims the objects after a delay, and retries until that succeeds. It closes tried
// after the first attempt.
func (c *claimant) claimAfterOpen(delay time.Duration, tried chan<- struct{}) {
	db := c.tm.db
	defer db.loops.Done()

	for attempt := 0; ; attempt++ {
		select {
		case <-db.done:
			return
		case <-time.After(delay):
		}

		// A hung file server ignores the context, and must not block Close.
		result := make(chan error, 1)
		go func() { result <- c.claimAll(db.ctx) }()
		var err error
		select {
		case <-db.done:
			return
		case err = <-result:
		}

		if attempt == 0 {
			close(tried)
		}
		if err == nil || db.ctx.Err() != nil {
			return
		}
		if attempt == 0 {
			db.log.Warn("cannot protect the objects that this copy reads; retrying", "error", err)
		}
		delay = min(max(2*delay, storeProbeInterval), max(c.tm.checkInterval(), time.Millisecond))
	}
}

// claimAll makes sure that the store has a claim to each object of another owner that a live
// SSTable uses. It makes no request if there is none.
func (c *claimant) claimAll(ctx context.Context) (err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	defer func() {
		if err == nil {
			c.failure.Store(nil)
			return
		}
		err = fmt.Errorf("this copy is unprotected: claim the objects of its original: %w", err)
		c.failure.Store(&err)
	}()

	holder, borrowed, err := c.borrowed()
	if err != nil || c.tm.stopped.Load() {
		return err
	}
	for owner, tails := range borrowed {
		needed := make(manifest.Claim)
		for object, tail := range tails {
			needed[object] = manifest.LinkID(tail)
		}
		err = errors.Join(err, c.claim(ctx, owner, holder, needed))
	}
	return err
}

// renew is claimAll for reconcile. It fails only if the store is unavailable or another one. A copy
// that may not write under its original's prefix must still move its own SSTables, and the metrics
// report that it is unprotected.
func (c *claimant) renew(ctx context.Context) error {
	if err := c.claimAll(ctx); errors.Is(err, ErrTierAway) {
		return err
	}
	return ctx.Err()
}

// borrowed returns the ID of this database in the names of its claims, and the objects of other
// owners that it uses. They are grouped by owner, and each has the inode of its tail file.
func (c *claimant) borrowed() (holder uint64, all map[uint64]map[string]vfs.Inode, err error) {
	db := c.tm.db
	if err := db.beginCall(); err != nil {
		return 0, nil, err
	}
	defer db.endCall()

	s := db.acquireState()
	if s == nil {
		return 0, nil, ErrClosed
	}
	defer db.releaseState(s)

	// A read-only copy cannot record an owner ID. The inode of a file that it never replaces is the
	// same at each Open, so it does not write a new claim each time.
	holder = c.tm.owner.Load()
	if db.opts.ReadOnly {
		lock, err := vfs.StatInode(db.opts.FS, filepath.Join(db.dir, datadir.LockName))
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return 0, nil, err
		}
		holder = db.objects.Owner // constant in this mode
		if !db.objects.BelongsTo(lock.ID) {
			current, err := vfs.StatInode(db.opts.FS, filepath.Join(db.dir, datadir.CurrentName))
			if err != nil {
				return 0, nil, err
			}
			holder = current.ID
		}
	}

	all = make(map[uint64]map[string]vfs.Inode)
	for _, tables := range s.version.tables {
		for _, t := range tables {
			owner := t.meta.Object.Owner
			if !t.inStore() || owner == holder {
				continue
			}
			if all[owner] == nil {
				all[owner] = make(map[string]vfs.Inode)
			}
			// Without an inode, the owner does not rely on links, which is the safe outcome.
			all[owner][t.remote.object], _ = vfs.StatInode(db.opts.FS, t.name)
			c.loans.add(owner, t.name)
		}
	}
	return holder, all, nil
}

// claim writes a claim to the needed objects of one owner, unless the holder has one already.
func (c *claimant) claim(ctx context.Context, owner, holder uint64, needed manifest.Claim) error {
	tm := c.tm
	own, hasTables, err := c.listClaims(ctx, owner, manifest.ClaimPrefix(owner, holder))
	if err != nil {
		return err
	}

	// A claim in an empty mount point would protect nothing. In the right store, the objects are
	// lost.
	if !hasTables {
		return tm.checkSameStore(ctx)
	}

	for name, size := range own {
		// One claim too many is harmless, so one that cannot be read counts for nothing.
		if claim, err := tm.readClaim(ctx, name, size); err == nil && claim.Covers(needed) {
			return nil
		}
	}

	host, _ := os.Hostname() // like the directory, it is only for operators
	dir, _ := datadir.AbsPath(tm.db.baseFS, tm.db.dir)
	text := strings.NewReader(needed.Encode(dir, host))
	ctx, cancel := context.WithTimeout(ctx, claimTimeout(text.Size()))
	defer cancel()

	tm.cache.Requests.Add(1)
	name := manifest.ClaimName(owner, holder, datadir.RandomID())
	if err := tm.db.opts.Tier.Store.Put(ctx, name, text, text.Size()); err != nil {
		tm.cache.RecordFailure()
		return err
	}
	tm.db.log.Info("claimed the objects of this database's original, which will not delete them",
		"claim", name, "objects", len(needed))
	return nil
}

// listClaims returns the claims to an owner's objects whose names have the prefix, and whether the
// owner has any objects.
func (c *claimant) listClaims(ctx context.Context, owner uint64, prefix string) (
	claims listing, hasTables bool, err error,
) {
	claims = make(listing)
	c.tm.cache.Requests.Add(1)
	for o, err := range c.tm.db.opts.Tier.Store.List(ctx, manifest.ObjectPrefix(owner)) {
		if err != nil {
			c.tm.cache.RecordFailure()
			return nil, false, fmt.Errorf("list objects: %w", err)
		}
		hasTables = hasTables || manifest.IsObjectName(o.Name)
		if strings.HasPrefix(o.Name, prefix) && manifest.IsClaimName(o.Name) {
			claims[o.Name] = o.Size
		}
	}
	return claims, hasTables, nil
}

// checkSameStore is tierManager.checkSameStore for a database that has no marker yet. It fails for
// a copy whose store has no object of any of its originals.
func (c *claimant) checkSameStore(ctx context.Context) error {
	holder, borrowed, err := c.borrowed()
	if err != nil || len(borrowed) == 0 {
		return err
	}
	for owner := range borrowed {
		_, hasTables, err := c.listClaims(ctx, owner, manifest.ClaimPrefix(owner, holder))
		if hasTables || err != nil {
			return remote.AsUnavailable(err)
		}
	}
	return errOtherStore
}

// honorClaims is the owner's side. It reads the claims in a listing of the owner's prefix into
// tm.claimed. After an error, no object may be deleted.
func (tm *tierManager) honorClaims(ctx context.Context, listed listing) error {
	tm.claimed = make(map[string]string)
	for name, size := range listed {
		if !manifest.IsClaimName(name) {
			continue
		}
		claim, err := tm.readClaim(ctx, name, size)
		if err != nil {
			return err
		}

		// A claim to nothing but objects that hard links protect is of no use. It must go now,
		// because the IDs of the links change when the machine restarts.
		isRedundant := true
		for object, link := range claim {
			if !tm.sharesTail(object, link) {
				tm.claimed[object] = name
				isRedundant = false
			}
		}
		if isRedundant {
			_ = tm.deleteObject(ctx, name) // the next reconcile tries again
		}
	}
	return nil
}

// sharesTail reports whether this database's tail file for an object has the given LinkID.
func (tm *tierManager) sharesTail(object string, link uint64) bool {
	if link == 0 {
		return false
	}
	name := datadir.TailName(tm.db.dir, manifest.TableOfObject(object))
	tail, err := vfs.StatInode(tm.db.opts.FS, name)
	return err == nil && manifest.FileID(tail) == link
}

func (tm *tierManager) readClaim(ctx context.Context, name string, size int64) (
	manifest.Claim, error,
) {
	if size < 0 || size > manifest.MaxClaimBytes {
		return nil, fmt.Errorf("claim %s has an invalid size of %d bytes", name, size)
	}
	ctx, cancel := context.WithTimeout(ctx, claimTimeout(size))
	defer cancel()

	text := make([]byte, size)
	tm.cache.Requests.Add(1)
	if err := tm.db.opts.Tier.Store.ReadAt(ctx, name, text, 0); err != nil {
		tm.cache.RecordFailure()
		return nil, fmt.Errorf("read claim %s: %w", name, err)
	}

	claim, err := manifest.DecodeClaim(string(text))
	if err != nil {
		return nil, fmt.Errorf("read claim %s: %w", name, err)
	}
	return claim, nil
}

func claimTimeout(size int64) time.Duration {
	return remote.RequestTimeout + time.Duration(size/remote.MinTransferRate)*time.Second
}
