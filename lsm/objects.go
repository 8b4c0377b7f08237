package lsm

import (
	"fmt"
	"slices"

	"kvd/lsm/internal/datadir"
	"kvd/sstable"
)

// objects is what the manifest says of the objects of a database, besides which tables need them.
// It is a value: after makes another one.
//
// Who owns an object may delete it, and nobody else. A copy of the directory, a checkpoint too, has
// a manifest that says the same; so the owner counts only where LOCK is the file that it was when
// the owner was drawn. Elsewhere the database draws another owner, reads the objects of the first
// one and never deletes them.
type objects struct {
	owner   uint64 // 0: never needed
	inode   uint64 // of LOCK then; 0 if that cannot be known: then each Open draws an owner
	dropped []droppedObject

	// age is for how long the database has been open, all in all, in seconds: the time of day
	// jumps, and would have objects deleted early. After a crash it is a little less than it was.
	age   int64
	reads []tableRead
}

// tableRead says when a table was read last.
type tableRead struct {
	table uint64
	at    int64 // age
}

// knowReads tells the tables when they were read last before the database was opened.
func (v *version) knowReads(reads []tableRead) {
	at := make(map[uint64]int64, len(reads))
	for _, r := range reads {
		at[r.table] = r.at
	}
	for _, tables := range v.tables {
		for _, t := range tables {
			if last, ok := at[t.meta.Num]; ok {
				t.use.at.Store(last)
			}
		}
	}
}

// droppedObject is one that no table needs since some time. The tail of its table stays until it is
// deleted: a checkpoint needs the object as long as that has another name.
type droppedObject struct {
	table  uint64
	object uint64
	at     int64 // age
}

// hasObjects reports whether the edit says something that only the format kvd-4 can.
func (e *edit) hasObjects() bool {
	if e == nil {
		return false
	}
	isAway := func(a leveledTable) bool { return datadir.InTier(a.meta) }
	return e.owner != 0 || len(e.dropped)+len(e.gone)+len(e.reads) > 0 || e.age != 0 ||
		slices.ContainsFunc(e.added, isAway)
}

// after returns the state after an edit.
func (o objects) after(e *edit) objects {
	if e.owner != 0 && e.owner != o.owner {
		o = objects{owner: e.owner, inode: e.inode, age: o.age, reads: o.reads}
	}
	o.age = max(o.age, e.age)
	if len(e.reads) > 0 {
		o.reads = e.reads
	}
	if len(e.dropped)+len(e.gone) > 0 {
		o.dropped = slices.DeleteFunc(slices.Concat(o.dropped, e.dropped),
			func(d droppedObject) bool { return slices.Contains(e.gone, d.object) })
	}
	return o
}

// state adds all of it to an edit that states everything.
func (o objects) state(e *edit) {
	e.owner, e.inode, e.dropped, e.gone = o.owner, o.inode, o.dropped, nil
	e.age, e.reads = o.age, o.reads
}

// drops returns the objects of the owner that no table needs after the edit.
func (o objects) drops(e *edit, tables map[uint64]*table, age int64) (d []droppedObject) {
	for _, r := range e.removed {
		t := tables[r.num]
		stays := func(a leveledTable) bool { return a.meta.Num == r.num }
		if t == nil || t.meta.Object.Owner != o.owner || !t.meta.Away() ||
			slices.ContainsFunc(e.added, stays) {
			continue
		}
		d = append(d, droppedObject{r.num, t.meta.Object.Number, age})
	}
	return d
}

// waits reports whether an object of that table waits to be deleted.
func (o objects) waits(table uint64) bool {
	return slices.ContainsFunc(o.dropped, func(d droppedObject) bool { return d.table == table })
}

// objectPrefix begins the names of all objects of an owner.
func objectPrefix(owner uint64) string { return fmt.Sprintf("%016x/", owner) }

// objectName is the name of an object in the store. The number of the table is for people.
func objectName(table uint64, id sstable.ObjectID) string {
	return fmt.Sprintf("%s%06d-%016x.sst", objectPrefix(id.Owner), table, id.Number)
}
