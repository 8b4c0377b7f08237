package lsm

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/internal/manifest"
	"kvd/lsm/internal/remote"
	"kvd/lsm/tier"
	"kvd/sstable"
)

// This file deletes the objects that the database no longer needs from the object store. Its terms:
//
//   - A remote SSTable has its data in an object, and its index and filter in a local tail file.
//   - The owner ID identifies this database, and is the prefix of the names of its objects
//     (tier_owner.go).
//   - A marker is a small object that the database writes periodically. If it is missing later,
//     the store has been replaced or emptied; see markerTable.
//   - An object is dropped if the manifest records it, but no SSTable refers to it. Besides the
//     objects of obsolete SSTables, that includes unfinished uploads, markers, and the claims that
//     this database no longer needs (tier_withdraw.go).
//   - Times are ages of the database: the seconds for which it has been open in total.
//
// A dropped object is deleted only if all of these hold:
//
//   - It has this database's owner ID, and no clone writes under the same ID. A clone is a copy of
//     the whole disk, which even has the same inode numbers.
//   - It is not the newest marker.
//   - Tier.Keep has passed, and no reader still uses its SSTable.
//   - No checkpoint needs it. A checkpoint has a hard link to the tail file, so the link count of
//     that file shows whether there is one.
//   - No copy of the database has claimed it (tier_claims.go).

// markerTable is the SSTable number in the names of markers. A marker shows that the store is the
// one that the database has written to and not, for example, the empty mount point of a disk. It
// also lets a clone, which has the same owner ID, detect that it is not the only writer. A database
// writes one at Close and, with the default options, every six hours.
const markerTable = 0

// keepsTail is called when no version lists the remote SSTable t anymore. It reports whether the
// tail file must stay until the object is deleted, because its link count shows whether a
// checkpoint needs the object.
func (tm *tierManager) keepsTail(t *table) bool {
	tm.claims.loans.drop(t)

	tm.db.mu.Lock()
	defer tm.db.mu.Unlock()
	delete(tm.stillOpen, t.meta.Num)
	return t.meta.Object.Owner == tm.owner.Load()
}

// removeDisownedTails deletes the tail files of dropped objects after the owner ID has changed.
// Those objects will never be deleted, so their link counts no longer matter. The tail of an
// SSTable that still has readers is left to the cleaner, which deletes obsolete files.
func (tm *tierManager) removeDisownedTails(dropped []manifest.DroppedObject) {
	for _, d := range dropped {
		tm.db.mu.Lock()
		_, mayHaveReaders := tm.stillOpen[d.Table]
		tm.db.mu.Unlock()
		if !mayHaveReaders && d.Table != markerTable {
			tm.removeTail(d.Table)
		}
	}
}

// errDeletionsPostponed means that reconcile did everything except delete. The next call tries
// again, and SSTables keep moving meanwhile: a bucket with a retention period refuses every
// deletion for weeks.
var errDeletionsPostponed = errors.New("deletion of obsolete objects is postponed")

// reconcile compares the store with the manifest, deletes objects that were dropped more than
// Tier.Keep ago, and writes a marker. It deletes only objects that the manifest records. An
// unrecorded object with this owner ID was written by a clone. In that case each database chooses a
// new owner ID, so that neither deletes objects that both may need, and claims them in case the
// other has not noticed yet.
func (tm *tierManager) reconcile(ctx context.Context, age int64) error {
	known, s := tm.acquireObjects()
	if s == nil {
		return ErrClosed
	}
	defer tm.db.releaseState(s)

	// Collect the objects that the manifest records, by name.
	recorded := make(map[string]*table) // nil for a dropped object or a marker
	for _, d := range known.Dropped {
		if d.Table != claimTable {
			recorded[droppedName(known.Owner, d)] = nil
		}
	}
	ownsTable := false
	for _, tables := range s.version.tables {
		for _, t := range tables {
			if t.inStore() {
				recorded[t.remote.object] = t
				ownsTable = ownsTable || t.meta.Object.Owner == known.Owner
			}
		}
	}

	// This comes first, because it is how a copy without a marker recognizes the store.
	if err := tm.claims.renew(ctx); err != nil {
		return err
	}

	listed, foreign, err := tm.listOwnObjects(ctx, known.Owner, recorded)
	if err != nil {
		return err
	}

	// If a clone has written an object, give up the owner ID, and with it all existing objects.
	if foreign != "" {
		tm.db.log.Warn(
			"a copy of this database writes to the same object store; objects that both "+
				"may need will not be deleted", "object", foreign)
		tm.removingTails.Store(true) // so that DB.Check does not report the tail files as leaked
		defer tm.removingTails.Store(false)
		owner := datadir.RandomID() | 1 // never 0, which means that there is no ID
		if err := tm.db.install(&manifest.Edit{Owner: owner, Inode: known.Inode}, nil); err != nil {
			return err
		}
		tm.marker.Store(0)
		tm.owner.Store(owner)
		tm.removeDisownedTails(known.Dropped)
		if err := tm.claims.renew(ctx); err != nil {
			return err
		}
		return tm.writeMarker(ctx, age)
	}

	// An owner writes a marker before its first SSTable, so the right store has one.
	marker := tm.lastMarker(known, listed)
	if ownsTable && marker == 0 {
		return errOtherStore
	}
	tm.marker.Store(marker)

	// Delete only if the listing was complete. Otherwise it may have omitted a clone's objects or a
	// copy's claim too.
	omitted, err := tm.findUnlisted(ctx, known.Owner, recorded, listed)
	if err != nil {
		return err
	}
	var postponed error
	if omitted != "" {
		postponed = fmt.Errorf("the object listing omits %s, which may exist", omitted)
	} else if postponed = tm.honorClaims(ctx, listed); postponed == nil {
		postponed = errors.Join(tm.deleteDropped(ctx, age, marker), tm.deleteParts(ctx, listed))
	}

	if err := tm.writeMarker(ctx, age); err != nil || postponed == nil {
		return err
	}
	return fmt.Errorf("%w: %w", errDeletionsPostponed, postponed)
}

// listing maps the names of objects to their sizes.
type listing map[string]int64

func (l listing) has(name string) bool {
	_, ok := l[name]
	return ok
}

// listOwnObjects lists the objects under the owner's prefix. It stops at the first one that has the
// name of an SSTable or a marker but is not recorded, and returns that name as foreign. Other
// names, such as placeholders of folders and unfinished uploads, are ignored.
func (tm *tierManager) listOwnObjects(ctx context.Context, owner uint64,
	recorded map[string]*table) (
	listed listing, foreign string, err error,
) {
	listed = make(listing)
	archived := 0
	tm.cache.Requests.Add(1)
	for o, err := range tm.db.opts.Tier.Store.List(ctx, manifest.ObjectPrefix(owner)) {
		if err != nil {
			tm.cache.RecordFailure()
			return nil, "", fmt.Errorf("list objects: %w", err)
		}
		t, ok := recorded[o.Name]
		if !ok && manifest.IsObjectName(o.Name) {
			return nil, o.Name, nil
		}
		listed[o.Name] = o.Size
		if t != nil && o.Archived {
			archived++
		}
	}

	if archived > 0 {
		tm.cache.RecordFailure()
		tm.db.log.Error("remote SSTables are archived and cannot be read; remove the bucket's "+
			"lifecycle rule and restore them to a regular storage class",
			"tables", archived, "prefix", manifest.ObjectPrefix(owner))
	}
	return listed, "", nil
}

// findUnlisted requests each recorded object that a listing lacks, and reports tables whose objects
// are missing as corrupt. It returns the name of an object that the listing may have omitted,
// or "" if there is none.
func (tm *tierManager) findUnlisted(ctx context.Context, owner uint64, recorded map[string]*table,
	listed listing) (omitted string, err error) {
	for name, t := range recorded {
		if listed.has(name) {
			continue
		}

		if t != nil {
			err := t.findObject()
			if _, isCorrupt := errors.AsType[*CorruptError](err); err != nil && !isCorrupt {
				return "", err
			}
			t.reportError(err)
			if err == nil && t.meta.Object.Owner == owner {
				omitted = name
			}
			continue
		}

		// This is a dropped object or a marker. Some stores refuse every request for a key that
		// does not exist, so a refusal proves nothing, and only postpones deletions.
		exists, err := tm.objectExists(ctx, name)
		if errors.Is(err, ErrTierAway) || ctx.Err() != nil {
			return "", cmp.Or(err, ctx.Err())
		}

		if exists || err != nil {
			omitted = name
		}
	}

	return omitted, nil
}

func (tm *tierManager) objectExists(ctx context.Context, name string) (bool, error) {
	ctx, cancel := context.WithTimeout(ctx, remote.RequestTimeout)
	defer cancel()
	tm.cache.Requests.Add(1)
	_, err := tm.db.opts.Tier.Store.Size(ctx, name)
	switch {
	case err == nil, errors.Is(err, tier.ErrArchived):
		return true, nil
	case errors.Is(err, tier.ErrNotFound):
		return false, nil
	}
	return false, err
}

// acquireObjects returns the manifest's object state and a read state that is consistent with it:
// each of this owner's objects is either dropped or listed by the version, even while a compaction
// replaces remote SSTables. The read state is nil if the DB is closed.
func (tm *tierManager) acquireObjects() (manifest.Objects, *readState) {
	tm.db.installing.Lock()
	defer tm.db.installing.Unlock()
	return tm.db.objects, tm.db.acquireState()
}

// errOtherStore means that the store responds but is not the one that the database has used.
var errOtherStore = fmt.Errorf("%w: objects that this database wrote are missing; check that it "+
	"is the same store", ErrTierAway)

// lastMarker returns the number of the newest marker that exists in the store, or 0.
func (tm *tierManager) lastMarker(o manifest.Objects, listed listing) (last uint64) {
	for _, d := range o.Dropped {
		id := sstable.ObjectID{Owner: o.Owner, Number: d.Object}
		if d.Table == markerTable && listed.has(manifest.ObjectName(d.Table, id)) {
			last = d.Object
		}
	}
	return last
}

// writeMarker records and uploads a new marker object.
func (tm *tierManager) writeMarker(ctx context.Context, age int64) error {
	id := sstable.ObjectID{Owner: tm.owner.Load(), Number: datadir.RandomID()}
	if err := tm.recordObject(markerTable, id, age); err != nil {
		return err
	}
	return tm.putMarker(ctx, id)
}

func (tm *tierManager) putMarker(ctx context.Context, id sstable.ObjectID) error {
	text := strings.NewReader("kvd\n")
	tm.cache.Requests.Add(1)
	err := tm.db.opts.Tier.Store.Put(ctx, manifest.ObjectName(markerTable, id), text, text.Size())
	if err != nil {
		tm.cache.RecordFailure()
		return fmt.Errorf("write to the object store: %w", err)
	}
	tm.marker.Store(id.Number)
	tm.hasMarked.Store(true)
	return nil
}

// recordObject records an object in the manifest before it is uploaded. It counts as dropped until
// an edit assigns it to an SSTable.
func (tm *tierManager) recordObject(table uint64, id sstable.ObjectID, age int64) error {
	return tm.db.install(&manifest.Edit{DroppedObjects: []manifest.DroppedObject{{Table: table,
		Object: id.Number, At: age}}, Age: tm.db.age()}, nil)
}

// checkSameStore fails if the newest marker is missing from the store.
func (tm *tierManager) checkSameStore(ctx context.Context) error {
	marker := tm.marker.Load()
	if marker == 0 {
		return tm.claims.checkSameStore(ctx)
	}
	id := sstable.ObjectID{Owner: tm.owner.Load(), Number: marker}
	exists, err := tm.objectExists(ctx, manifest.ObjectName(markerTable, id))
	if err == nil && !exists {
		return errOtherStore
	}
	return err
}

// deleteDropped deletes the objects that were dropped more than Tier.Keep ago, except those that a
// checkpoint or a copy needs and the newest marker. It deletes the object first, and its manifest
// record and tail file afterward.
func (tm *tierManager) deleteDropped(ctx context.Context, age int64, lastMarker uint64) error {
	var gone []manifest.DroppedObject
	var err error
	owner := tm.owner.Load()
	kept := make(map[string]int) // the number of objects, by claim
	for _, d := range tm.droppedBefore(age - seconds(tm.db.opts.Tier.Keep)) {
		if d.Object == lastMarker {
			continue
		}
		if d.Table != markerTable && tm.isCheckpointed(d.Table) {
			continue
		}
		if claim := tm.claimed[droppedName(owner, d)]; claim != "" {
			kept[claim]++
			continue
		}

		if failed := tm.deleteRecorded(ctx, owner, d); failed != nil {
			err = failed
			if errors.Is(err, ErrTierAway) || ctx.Err() != nil {
				break
			}
			continue // a refusal concerns this object only
		}
		tm.cache.Drop(sstable.ObjectID{Owner: owner, Number: d.Object})
		gone = append(gone, d)
	}

	for claim, objects := range kept {
		tm.db.log.Warn("keeping obsolete objects for a copy of this database; if the copy that "+
			"the claim names is gone, delete the claim from the object store",
			"claim", claim, "objects", objects)
	}
	if len(gone) == 0 {
		return err
	}

	e := &manifest.Edit{}
	for _, d := range gone {
		e.DeletedObjects = append(e.DeletedObjects, d.Object)
	}

	tm.removingTails.Store(true) // so that DB.Check does not report the tail files as leaked
	defer tm.removingTails.Store(false)

	if installErr := tm.db.install(e, nil); installErr != nil {
		return errors.Join(err, installErr)
	}

	for _, d := range gone {
		if d.Table != markerTable {
			tm.removeTail(d.Table)
		}
	}
	return err
}

// removeTail deletes a tail file, unless a live SSTable uses it. That happens when an interrupted
// upload was repeated.
func (tm *tierManager) removeTail(num uint64) {
	name := datadir.TailName(tm.db.dir, num)
	s := tm.db.acquireState()
	if s == nil {
		return
	}
	defer tm.db.releaseState(s)

	for _, tables := range s.version.tables {
		for _, t := range tables {
			if t.name == name {
				return
			}
		}
	}

	if err := tm.db.remover.Remove(name); err != nil {
		tm.db.log.Warn("cannot remove the tail file of a remote SSTable", "file", name, "error",
			err)
	}
}

// droppedBefore returns the objects that were dropped no later than age and have no readers.
func (tm *tierManager) droppedBefore(age int64) (due []manifest.DroppedObject) {
	tm.db.installing.Lock()
	dropped := tm.db.objects.Dropped
	tm.db.installing.Unlock()

	tm.db.mu.Lock()
	defer tm.db.mu.Unlock()
	for _, d := range dropped {
		if _, mayHaveReaders := tm.stillOpen[d.Table]; !mayHaveReaders && d.At <= age {
			due = append(due, d)
		}
	}
	return due
}

// deleteParts deletes the temporary files that a crash during an upload has left in a [tier.Dir].
// The caller holds the token, so this database is not uploading. A clone would repeat its upload.
func (tm *tierManager) deleteParts(ctx context.Context, listed listing) error {
	for name := range listed {
		object, suffix, _ := strings.Cut(name, ".part")
		isPart := suffix != "" && strings.Trim(suffix, "0123456789") == ""
		if !isPart || !manifest.IsObjectName(object) {
			continue
		}
		if err := tm.deleteObject(ctx, name); err != nil {
			return err
		}
	}
	return nil
}

// deleteRecorded deletes what d stands for.
func (tm *tierManager) deleteRecorded(ctx context.Context, owner uint64,
	d manifest.DroppedObject) error {
	if d.Table == claimTable {
		return tm.claims.withdraw(ctx, d.Object)
	}
	return tm.deleteObject(ctx, droppedName(owner, d))
}

func (tm *tierManager) deleteObject(ctx context.Context, name string) error {
	ctx, cancel := context.WithTimeout(ctx, remote.RequestTimeout)
	defer cancel()
	tm.cache.Requests.Add(1)
	err := tm.db.opts.Tier.Store.Delete(ctx, name)
	if err != nil {
		tm.cache.RecordFailure()
		return fmt.Errorf("delete object %s: %w", name, err)
	}
	tm.deleted.Add(1)
	return nil
}

// RemoveObjects deletes the objects that the database has written to its object store, except those
// that a hard-linked checkpoint or a copy needs. A copy also releases the objects of its original.
// Call it before closing a database whose directory you will delete. Data in remote SSTables is
// unreadable afterward.
//
// A clone of a whole disk passes for its original, and deletes the original's objects too, unless
// the file LOCK was deleted from it before it was opened.
func (db *DB) RemoveObjects(ctx context.Context) error { return db.tiering.removeAllObjects(ctx) }

// removeAllObjects implements DB.RemoveObjects.
func (tm *tierManager) removeAllObjects(ctx context.Context) error {
	if tm.db.opts.Tier.Store == nil {
		return nil
	}

	tm.stopped.Store(true) // moveTables stops after its current SSTable
	select {
	case tm.token <- struct{}{}: // a semaphore, which moveTables holds while it runs
	case <-ctx.Done():
		return ctx.Err()
	}
	defer func() { <-tm.token }()

	// If a clone uses the same owner ID, this changes the ID, so no shared object is deleted below.
	if err := tm.reconcile(ctx, tm.db.age()); err != nil {
		return err
	}

	if err := tm.claims.withdrawAll(ctx); err != nil { // the dropped claims follow below
		return err
	}

	tm.db.mu.Lock()
	// Compactions must not read deleted objects.
	tm.unavailableUntil = time.Now().Add(24 * time.Hour)
	tm.db.mu.Unlock()

	known, s := tm.acquireObjects()
	if s == nil {
		return ErrClosed
	}

	// Treat the objects of the live SSTables as dropped too. Their time At is not used.
	all := slices.Clone(known.Dropped)
	for _, tables := range s.version.tables {
		for _, t := range tables {
			if t.remote != nil && t.meta.Object.Owner == known.Owner {
				all = append(all, manifest.DroppedObject{Table: t.meta.Num,
					Object: t.meta.Object.Number, At: 0})
			}
		}
	}
	tm.db.releaseState(s)

	var markers []manifest.DroppedObject
	isNeeded := false
	for _, d := range all {
		if d.Table == markerTable {
			markers = append(markers, d)
			continue
		}
		if tm.isCheckpointed(d.Table) || tm.claimed[droppedName(known.Owner, d)] != "" {
			isNeeded = true
			continue
		}
		if err := tm.deleteRecorded(ctx, known.Owner, d); err != nil {
			return err
		}
	}

	if isNeeded {
		tm.db.log.Info("keeping objects in the object store because a checkpoint or a copy needs "+
			"them", "prefix", manifest.ObjectPrefix(known.Owner))
		return nil
	}

	for _, d := range markers { // last, so that checkSameStore succeeds until now
		if err := tm.deleteObject(ctx, droppedName(known.Owner, d)); err != nil {
			return err
		}
	}
	return nil
}

func droppedName(owner uint64, d manifest.DroppedObject) string {
	return manifest.ObjectName(d.Table, sstable.ObjectID{Owner: owner, Number: d.Object})
}

// isCheckpointed reports whether a checkpoint has a hard link to the tail file of an SSTable. It
// also reports true if that cannot be determined.
func (tm *tierManager) isCheckpointed(table uint64) bool {
	return mayBeLinked(tm.db.opts.FS, datadir.TailName(tm.db.dir, table))
}

// objectsDroppedBy returns the objects of o.Owner that e makes obsolete.
func objectsDroppedBy(
	e *manifest.Edit, o manifest.Objects, tables map[uint64]*table, age int64,
) (d []manifest.DroppedObject) {
	for _, r := range e.Removed {
		t := tables[r.Num]
		stays := func(a LevelTable) bool { return a.Meta.Num == r.Num }
		if t == nil || t.meta.Object.Owner != o.Owner || !t.meta.IsRemote() ||
			slices.ContainsFunc(e.Added, stays) {
			continue
		}
		d = append(d, manifest.DroppedObject{Table: r.Num, Object: t.meta.Object.Number, At: age})
	}
	return d
}
