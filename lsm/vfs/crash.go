package vfs

import (
	"maps"
	"math/rand/v2"
	"slices"
)

// CrashMode selects what happens to unsynced changes in a simulated crash.
type CrashMode uint8

const (
	// KeepAll keeps everything. It models a process crash rather than a power loss.
	KeepAll CrashMode = iota
	// KeepNone keeps only durable changes.
	KeepNone
	// Random keeps a random subset of directory changes, sector writes and size increases.
	Random
	// Torn is like Random, but one surviving sector in each file is only partly written.
	Torn
	// Garbage is like Random, but bytes that were being changed may hold random data.
	Garbage
	// LoseRemovals loses only removals, so a renamed file has both names.
	LoseRemovals
	// LoseNames loses directory changes and keeps file changes.
	LoseNames
	// LoseFiles keeps directory changes and loses file changes. For example, a rename survives but
	// the contents of the renamed file do not.
	LoseFiles
	// LoseContent loses written bytes but keeps sizes, so appended regions read as zeros.
	LoseContent
	// LoseSizes loses size changes but keeps writes within the old sizes.
	LoseSizes
	// LoseNewest loses the unsynced changes of the most recently written file.
	LoseNewest
	// LoseEarly loses changes made before a random point and keeps later ones, like a disk that
	// reorders writes.
	LoseEarly
	// LoseLate keeps changes made before a random point and loses later ones.
	LoseLate
	// LoseOne loses the effect of one random operation.
	LoseOne
	// KeepOne keeps the effect of only one random operation.
	KeepOne
)

// CrashModes lists every CrashMode, for tests that iterate over them.
var CrashModes = [...]CrashMode{KeepAll, KeepNone, Random, Torn, Garbage, LoseRemovals, LoseNames,
	LoseFiles, LoseContent, LoseSizes, LoseNewest, LoseEarly, LoseLate, LoseOne, KeepOne}

var crashNames = [len(CrashModes)]string{"KeepAll", "KeepNone", "Random", "Torn", "Garbage",
	"LoseRemovals", "LoseNames", "LoseFiles", "LoseContent", "LoseSizes",
	"LoseNewest", "LoseEarly", "LoseLate", "LoseOne", "KeepOne"}

func (c CrashMode) String() string {
	if int(c) < len(crashNames) {
		return crashNames[c]
	}
	return "CrashMode(?)"
}

// Draws reports whether the mode is randomized, so that its result depends on the seed.
func (c CrashMode) Draws() bool {
	switch c {
	case Random, Torn, Garbage, LoseEarly, LoseLate, LoseOne, KeepOne:
		return true
	}
	return false
}

// Crash simulates a power loss and returns the file system as it would be after a restart. In the
// result, everything is durable, no file is open or locked, and the capacity is the same. m is
// unaffected, and later changes to either file system are invisible to the other. Each concurrent
// operation is included entirely or not at all.
//
// The result depends only on r, mode and the order of the preceding operations. r may be nil for
// modes that are not randomized. Crash copies the page tables (24 bytes per 4 KiB) and the unsynced
// pages.
func (m *Mem) Crash(r *rand.Rand, mode CrashMode) *Mem {
	m.mu.Lock()
	defer m.mu.Unlock()

	c := crash{
		r:     r,
		mode:  mode,
		names: map[*dirNode]map[string]entry{},
		files: map[*inode]*inode{},
		disk:  NewMem(),
	}

	// These modes depend on the time of one operation, the pivot.
	switch mode {
	case LoseNewest, LoseEarly, LoseLate, LoseOne, KeepOne:
		c.choosePivot(m)
	}

	// Each directory starts from its durable entries, and gets the pending edits that survive.
	for _, p := range m.pending {
		for _, e := range c.survivors(p) {
			e.apply(c.namesOf(e.dir))
		}
	}

	c.disk.windowsRules = m.windowsRules
	c.disk.root = c.rebuildDir(m.root)
	m.space.mu.Lock()
	defer m.space.mu.Unlock()
	c.disk.space.limit = m.space.limit
	return c.disk
}

// crash holds the state of one call of Mem.Crash. A change is a directory operation that is not
// durable yet, and consists of edits, each of which sets or removes one name; see mem_entry.go.
// Times are values of Mem.clock, which orders all operations.
type crash struct {
	r     *rand.Rand
	mode  CrashMode
	pivot uint64 // clock value of the operation selected by choosePivot
	disk  *Mem

	names map[*dirNode]map[string]entry // surviving entries per old directory; nil once visited
	files map[*inode]*inode             // old inode to new inode, to preserve hard links
}

// choosePivot sets c.pivot to the time of an unsynced operation, chosen uniformly at random. For
// LoseNewest, it chooses the most recent write or truncation of any file.
func (c *crash) choosePivot(m *Mem) {
	// Collect the times of the directory changes, and then those of the writes to any file that may
	// survive.
	times := map[uint64]bool{}
	files := map[*inode]bool{}
	for _, p := range m.pending {
		times[p.at] = true
		for _, e := range p.edits {
			e.to.collect(files)
		}
	}

	entry{dir: m.root}.collect(files)
	for n := range files {
		n.mu.RLock()
		if n.written != 0 {
			times[n.written] = true
			c.pivot = max(c.pivot, n.written)
		}
		for i := range n.dirty {
			for _, at := range n.dirty[i].written {
				if at != 0 {
					times[at] = true
				}
			}
		}
		n.mu.RUnlock()
	}

	if c.mode == LoseNewest || len(times) == 0 {
		return
	}
	sorted := slices.Sorted(maps.Keys(times))
	c.pivot = sorted[c.r.IntN(len(sorted))]
}

// collect adds all files that are reachable from e through live or durable entries.
func (e entry) collect(files map[*inode]bool) {
	if e.file != nil {
		files[e.file] = true
	}
	if e.dir == nil {
		return
	}
	for _, names := range []map[string]entry{e.dir.live, e.dir.durable} {
		for _, below := range names {
			below.collect(files)
		}
	}
}

// keeps reports whether the operation at clock value at survives, in the modes that compare it with
// c.pivot. It returns true in all other modes.
func (c *crash) keeps(at uint64) bool {
	switch c.mode {
	case LoseEarly:
		return at >= c.pivot
	case LoseLate:
		return at < c.pivot
	case LoseOne:
		return at != c.pivot
	case KeepOne:
		return at == c.pivot
	}
	return true
}

// survivors returns the edits of a change that reach the disk.
func (c *crash) survivors(p *change) []edit {
	switch c.mode {
	case KeepNone, LoseNames:
		return nil
	case LoseRemovals:
		return slices.DeleteFunc(slices.Clone(p.edits), func(e edit) bool {
			return e.to == (entry{})
		})
	case Random, Torn, Garbage:
		return c.randomSurvivors(p)
	}
	if c.keeps(p.at) {
		return p.edits
	}
	return nil
}

// randomSurvivors implements survivors for the modes that decide each change at random.
func (c *crash) randomSurvivors(p *change) []edit {
	switch c.r.IntN(3) {
	case 0:
		return nil
	case 1:
		if len(p.edits) == 2 { // a rename: POSIX lets the old name survive as well
			return p.edits[:1]
		}
	}
	return p.edits
}

// namesOf returns the surviving entries of a directory, which are initially its durable ones.
func (c *crash) namesOf(f *dirNode) map[string]entry {
	names, ok := c.names[f]
	if !ok {
		names = make(map[string]entry, len(f.durable))
		maps.Copy(names, f.durable)
		c.names[f] = names
	}
	return names
}

// rebuildDir builds the surviving tree below old. If the surviving edits leave a directory in two
// places, it appears only in the first one visited.
func (c *crash) rebuildDir(old *dirNode) *dirNode {
	names := c.namesOf(old)
	c.names[old] = nil // marks it as visited
	f := newDirNode()
	for _, name := range sortedNames(names) {
		e := names[name]
		if e.dir != nil {
			if visited, ok := c.names[e.dir]; ok && visited == nil {
				continue
			}
			e.dir = c.rebuildDir(e.dir)
		} else {
			e.file = c.rebuildFile(e.file)
			e.file.links++
		}
		f.live[name] = e
		f.durable[name] = e
	}

	return f
}

// rebuildFile returns the surviving state of old. All links to one file get the same result.
func (c *crash) rebuildFile(old *inode) *inode {
	n, ok := c.files[old]
	if !ok {
		n = c.rebuildContent(old)
		c.files[old] = n
		c.disk.space.used += n.size
	}
	return n
}
