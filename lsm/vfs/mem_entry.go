package vfs

import (
	"maps"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
)

// This file implements the directories of a [Mem]. Each has live entries, which lookups see, and
// durable ones, which survive a crash. An operation changes the live entries at once, and is
// appended to Mem.pending as a change. SyncDir applies pending changes to the durable entries, and
// [Mem.Crash] applies a selection of them. A failed sync can drop a change, so that later syncs
// skip it; see lostsync.go.

// entry is the target of a name: a file or a directory. The zero value means that there is none.
type entry struct {
	file *inode
	dir  *dirNode
}

// isInUse reports whether e is an open or locked file, or a directory with such a file below it.
func (e entry) isInUse() bool {
	if e.dir == nil {
		return e.file != nil && e.file.handles > 0
	}
	for _, child := range e.dir.live {
		if child.isInUse() {
			return true
		}
	}
	return false
}

// dirNode is a directory of a Mem. It is guarded by Mem.mu.
type dirNode struct {
	live    map[string]entry // entries visible to lookups
	durable map[string]entry // entries that survive any crash
}

func newDirNode() *dirNode {
	return &dirNode{live: map[string]entry{}, durable: map[string]entry{}}
}

// contains reports whether d is f or one of its descendants.
func (f *dirNode) contains(d *dirNode) bool {
	if f == d {
		return true
	}
	for _, e := range f.live {
		if e.dir != nil && e.dir.contains(d) {
			return true
		}
	}
	return false
}

// edit sets a name in a directory to an entry, or removes the name if the entry is zero.
type edit struct {
	dir  *dirNode
	name string
	to   entry
}

func (e edit) apply(names map[string]entry) {
	if e.to == (entry{}) {
		delete(names, e.name)
	} else {
		names[e.name] = e.to
	}
}

// change is a directory operation that is not yet durable. It has one edit, or two for a rename,
// with the target first. Mem.pending holds the changes in chronological order.
type change struct {
	edits []edit
	at    uint64     // value of Mem.clock at the change
	lost  []*dirNode // directories whose failed sync dropped the change
}

// renames returns the two edits of c if it is a rename and neither edit is durable yet.
func (c *change) renames() (target, source edit, ok bool) {
	if len(c.edits) != 2 {
		return edit{}, edit{}, false
	}
	return c.edits[0], c.edits[1], true
}

// changeLocked applies edits to the live entries, and records them as one pending change that a
// later SyncDir makes durable.
func (m *Mem) changeLocked(edits ...edit) {
	for _, e := range edits {
		was := e.dir.live[e.name]
		e.apply(e.dir.live)
		if e.to.file != nil {
			e.to.file.links++
		}
		if was.file != nil {
			was.file.links--
			m.releaseLocked(was.file)
		}
	}
	m.pending = append(m.pending, &change{edits: edits, at: m.tick()})
}

// syncDirLocked makes the pending changes to d durable. For a rename out of d, the target becomes
// durable too, even in another directory, because no file system loses a file between its two
// names. For a renamed directory, syncing either side makes both edits durable, because a directory
// cannot be in two places.
func (m *Mem) syncDirLocked(d *dirNode) {
	hadPending := len(m.pending) > 0
	for i, c := range m.pending {
		target, source, isRename := c.renames()
		movesDirIn := target.dir == d && target.to.dir != nil
		syncsBothEdits := isRename && (source.dir == d || movesDirIn)

		// An edit that becomes durable is removed from its change.
		c.edits = slices.DeleteFunc(c.edits, func(e edit) bool {
			if (e.dir != d && !syncsBothEdits) || c.lostIn(d) {
				return false
			}
			e.apply(e.dir.durable)
			// Older edits of the name can still be pending only in another directory, or if a
			// failed sync has dropped them.
			if e.dir != d || m.lost {
				m.supersedeLocked(i, e)
			}
			return true
		})
	}

	if hadPending {
		m.tick() // may be spurious, if no pending change concerned d
		m.pending = slices.DeleteFunc(m.pending, func(c *change) bool { return len(c.edits) == 0 })
	}
}

// supersedeLocked drops the edits in m.pending[:i] that concern the same name as e. e has just
// become durable, so a crash or a later sync must not apply older edits over it.
func (m *Mem) supersedeLocked(i int, e edit) {
	for _, c := range m.pending[:i] {
		c.edits = slices.DeleteFunc(c.edits, func(o edit) bool {
			return o.dir == e.dir && o.name == e.name
		})
	}
}

// locateLocked returns the parent directory and the base name of a path. For the root, it returns
// the root and an empty base name.
func (m *Mem) locateLocked(name string) (*dirNode, string, error) {
	if name == "" {
		return nil, "", syscall.ENOENT
	}

	d := m.root
	rest := path.Clean("/" + filepath.ToSlash(name))[1:]
	for {
		part, below, deeper := strings.Cut(rest, "/")
		if !deeper {
			return d, part, nil
		}
		e, ok := d.live[part]
		switch {
		case !ok:
			return nil, "", syscall.ENOENT
		case e.dir == nil:
			return nil, "", syscall.ENOTDIR
		}
		d = e.dir
		rest = below
	}
}

// lookupLocked resolves a path to its entry.
func (m *Mem) lookupLocked(name string) (entry, error) {
	d, base, err := m.locateLocked(name)
	if err != nil {
		return entry{}, err
	}
	if base == "" {
		return entry{dir: d}, nil
	}
	e, ok := d.live[base]
	if !ok {
		return entry{}, syscall.ENOENT
	}
	return e, nil
}

// fileLocked resolves a path that must be a file.
func (m *Mem) fileLocked(name string) (*inode, error) {
	e, err := m.lookupLocked(name)
	if err == nil && e.dir != nil {
		err = syscall.EISDIR
	}
	return e.file, err
}

// dirLocked resolves a path that must be a directory.
func (m *Mem) dirLocked(name string) (*dirNode, error) {
	e, err := m.lookupLocked(name)
	if err == nil && e.dir == nil {
		err = syscall.ENOTDIR
	}
	return e.dir, err
}

func sortedNames(names map[string]entry) []string {
	return slices.Sorted(maps.Keys(names))
}
