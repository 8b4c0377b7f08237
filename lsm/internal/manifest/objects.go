package manifest

import (
	"fmt"
	"slices"

	"kvd/lsm/internal/datadir"
	"kvd/sstable"
)

// Objects is what the manifest says of the objects of a database, besides which tables need them.
// It is a value: after makes another one.
//
// Who owns an object may delete it, and nobody else. A copy of the directory, a checkpoint too, has
// a manifest that says the same; so the owner counts only where LOCK is the file that it was when
// the owner was drawn. Elsewhere the database draws another owner, reads the objects of the first
// one and never deletes them.
type Objects struct {
	Owner   uint64 // 0: never needed
	Inode   uint64 // of LOCK then; 0 if that cannot be known: then each Open draws an owner
	Dropped []DroppedObject

	// Age is for how long the database has been open, all in all, in seconds: the time of day
	// jumps, and would have objects deleted early. After a crash it is a little less than it was.
	Age   int64
	Reads []TableRead
}

// TableRead says when a table was read last.
type TableRead struct {
	Table uint64
	At    int64 // age
}

// DroppedObject is one that no table needs since some time. The tail of its table stays until it is
// deleted: a checkpoint needs the object as long as that has another name.
type DroppedObject struct {
	Table  uint64
	Object uint64
	At     int64 // age
}

// HasObjects reports whether the edit says something that only the format kvd-4 can.
func (e *Edit) hasObjects() bool {
	if e == nil {
		return false
	}
	isAway := func(a LevelTable) bool { return datadir.InTier(a.Meta) }
	return e.Owner != 0 || len(e.DroppedObjects)+len(e.DeletedObjects)+len(e.Reads) > 0 ||
		e.Age != 0 ||
		slices.ContainsFunc(e.Added, isAway)
}

// Apply returns the state after an edit.
func (o Objects) Apply(e *Edit) Objects {
	if e.Owner != 0 && e.Owner != o.Owner {
		o = Objects{Owner: e.Owner, Inode: e.Inode, Age: o.Age, Reads: o.Reads}
	}
	o.Age = max(o.Age, e.Age)
	if len(e.Reads) > 0 {
		o.Reads = e.Reads
	}
	if len(e.DroppedObjects)+len(e.DeletedObjects) > 0 {
		o.Dropped = slices.DeleteFunc(slices.Concat(o.Dropped, e.DroppedObjects),
			func(d DroppedObject) bool { return slices.Contains(e.DeletedObjects, d.Object) })
	}
	return o
}

// AddTo adds all of it to an edit that states everything.
func (o Objects) AddTo(e *Edit) {
	e.Owner, e.Inode, e.DroppedObjects, e.DeletedObjects = o.Owner, o.Inode, o.Dropped, nil
	e.Age, e.Reads = o.Age, o.Reads
}

// IsPending reports whether an object of that table waits to be deleted.
func (o Objects) IsPending(table uint64) bool {
	return slices.ContainsFunc(o.Dropped, func(d DroppedObject) bool { return d.Table == table })
}

// ObjectPrefix begins the names of all objects of an owner.
func ObjectPrefix(owner uint64) string { return fmt.Sprintf("%016x/", owner) }

// ObjectName is the name of an object in the store. The number of the table is for people.
func ObjectName(table uint64, id sstable.ObjectID) string {
	return fmt.Sprintf("%s%06d-%016x.sst", ObjectPrefix(id.Owner), table, id.Number)
}
