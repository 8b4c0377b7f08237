package manifest

import (
	"fmt"
	"regexp"
	"slices"
	"strconv"

	"kvd/lsm/internal/datadir"
	"kvd/sstable"
)

// Objects is the manifest's record of the database's use of the object store, apart from the object
// IDs of live SSTables. It is immutable: Apply returns a new value.
//
// The name of each object begins with an owner ID, a random number that the database has chosen,
// and only the owner of an object may delete it. A copy or checkpoint of the directory has the same
// Owner in its manifest, but another LOCK file. Owner is therefore valid only while LOCK has the
// recorded Inode. Otherwise the database chooses a new owner ID. It still reads the old owner's
// objects but never deletes them.
type Objects struct {
	Owner   uint64 // 0 if the database has never used an object store
	Inode   uint64 // of LOCK when Owner was chosen; if 0, each Open chooses a new owner
	Dropped []DroppedObject

	// Age is the total time for which the database has been open, in seconds. It replaces the wall
	// clock, which can jump and cause objects to be deleted early. A crash sets it back slightly.
	Age   int64
	Reads []TableRead // decide which SSTables are cold after a restart
}

// TableRead records when an SSTable was last in use.
type TableRead struct {
	Table uint64
	At    int64 // see Objects.Age
}

// DroppedObject is an object that no SSTable refers to and that awaits deletion. The tail file of
// its SSTable, the local copy of the filter and the index, is kept until then, because another hard
// link to the tail shows that a checkpoint still needs the object.
type DroppedObject struct {
	Table  uint64
	Object uint64
	At     int64 // Objects.Age when it was dropped
}

// hasObjects reports whether e has a field that requires the format kvd-4.
func (e *Edit) hasObjects() bool {
	if e == nil {
		return false
	}
	isRemote := func(a LevelTable) bool { return datadir.InTier(a.Meta) }
	hasLists := len(e.DroppedObjects)+len(e.DeletedObjects)+len(e.Reads) > 0
	return e.Owner != 0 || hasLists || e.Age != 0 || slices.ContainsFunc(e.Added, isRemote)
}

// Apply returns the state after an edit.
func (o Objects) Apply(e *Edit) Objects {
	if e.Owner != 0 && e.Owner != o.Owner {
		// A new owner must not delete the objects of the old one, so Dropped is left behind.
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

// AddTo copies o into e, which is a snapshot of the whole state.
func (o Objects) AddTo(e *Edit) {
	e.Owner = o.Owner
	e.Inode = o.Inode
	e.DroppedObjects = o.Dropped
	e.DeletedObjects = nil
	e.Age = o.Age
	e.Reads = o.Reads
}

// BelongsTo reports whether Owner is valid for a directory whose LOCK has the given inode.
func (o Objects) BelongsTo(inode uint64) bool {
	return o.Owner != 0 && o.Inode != 0 && o.Inode == inode
}

// IsPending reports whether an object of the given SSTable awaits deletion.
func (o Objects) IsPending(table uint64) bool {
	return slices.ContainsFunc(o.Dropped, func(d DroppedObject) bool { return d.Table == table })
}

// ObjectPrefix returns the common prefix of the names of an owner's objects.
func ObjectPrefix(owner uint64) string { return fmt.Sprintf("%016x/", owner) }

// ObjectName returns the name of an object in the store.
func ObjectName(table uint64, id sstable.ObjectID) string {
	return fmt.Sprintf("%s%06d-%016x.sst", ObjectPrefix(id.Owner), table, id.Number)
}

var objectNamePattern = regexp.MustCompile(`^[0-9a-f]{16}/([0-9]{6,})-[0-9a-f]{16}\.sst$`)

// IsObjectName reports whether name is a result of ObjectName.
func IsObjectName(name string) bool { return objectNamePattern.MatchString(name) }

// TableOfObject returns the SSTable number in a result of ObjectName, or 0 for another name.
func TableOfObject(name string) (table uint64) {
	if match := objectNamePattern.FindStringSubmatch(name); match != nil {
		table, _ = strconv.ParseUint(match[1], 10, 64) // no SSTable has a number that overflows
	}
	return table
}
