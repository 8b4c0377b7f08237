package memindex

import (
	"bytes"
	"encoding/binary"
	"sync/atomic"

	"kvd/sstable"
)

// Skiplist is a lock-free, insert-only skip list of the nodes of an arena.
//
// A skip list is a stack of sorted linked lists, called levels. Level 0 links every node, in the
// order of sstable.Compare, and each higher level links a random subset of the level below. The
// height of a node is the number of levels that it is on. A search starts at the head node on the
// top level. It moves forward while the next node sorts before its key, and otherwise descends.
//
// Any number of inserts and reads may run concurrently. An insert links its node from level 0
// upward, with one compare-and-swap per level, so a node on one level is always on all levels
// below. No node is ever removed, so readers need only atomic loads.
//
// A node is identified by its word offset in the arena, and 0 means no node. A link is one word,
// abbrev<<32 | node, where abbrev is an order-preserving 32-bit abbreviation of that node's key.
// The abbreviation decides most comparisons, which then avoid the cache miss of reading the node.
// On random 16-byte keys, that saves a third of the cost of an insert.
type Skiplist struct {
	Arena  *Arena
	prefix []byte // expected at the start of all keys, so abbreviations skip it; set by Init

	// lastSplice is the position after the node that was inserted last, where the next key belongs
	// if keys ascend. It is nil while an insert is using it.
	lastSplice atomic.Pointer[splice]
}

const (
	maxHeight   = 16 // enough for e^16 nodes, more than an arena holds
	headNode    = 1  // precedes the first node on every level, and holds no key
	headWords   = NodeHeader + maxHeight
	linkEnd     = uint64(0)            // the link of the last node of a level
	FirstOffset = headNode + headWords // first free word of an empty list
)

// heightLimits[h] is 2^32/e^(h+1). A random 32-bit number below it gives a height above h+1, so
// each level holds 1/e of the nodes of the level below. Searches are 9% faster than with 1/4.
var heightLimits = [maxHeight - 1]uint32{
	1580030168, 581260615, 213833830, 78665070, 28939262, 10646160, 3916503, 1440801,
	530041, 194991, 71733, 26389, 9708, 3571, 1313,
}

// HeightOf returns the pseudorandom height of entry i of the batch with the given seed.
//
// A batch reserves its space under the commit lock, but writes its entries later, outside the lock.
// The size of a node depends on its height, so both steps must compute the same heights.
func HeightOf(seed uint64, i uint32) int {
	x := seed + uint64(i)*0x9e3779b97f4a7c15
	x = (x ^ x>>30) * 0xbf58476d1ce4e5b9 // the finalizer of splitmix64
	x = (x ^ x>>27) * 0x94d049bb133111eb
	random := uint32(x >> 32)

	height := 1
	for height < maxHeight && random < heightLimits[height-1] {
		height++
	}
	return height
}

// splice is the place where a key is to be inserted. On each level, prev is the last node before
// the key, or the head, and next is the node that followed prev at the time of the search, or 0.
type splice struct {
	prev, next [maxHeight]uint32
}

// Init makes l an empty list in a that abbreviates keys after prefix.
func (l *Skiplist) Init(a *Arena, prefix []byte) {
	l.Arena = a
	l.prefix = prefix
	clear(a.Words[:FirstOffset])
	l.lastSplice.Store(nil)
}

// abbreviate returns the first four bytes of a user key after l.prefix, padded with zeros. If the
// abbreviations of two keys differ, they are in the same order as the keys. Equal abbreviations say
// nothing about the order.
func (l *Skiplist) abbreviate(user []byte) uint32 {
	// A key without the prefix sorts either before or after all keys that have it.
	if len(l.prefix) > 0 && !bytes.HasPrefix(user, l.prefix) {
		if bytes.Compare(user, l.prefix) < 0 {
			return 0
		}
		return 1<<32 - 1
	}

	rest := user[len(l.prefix):]
	if len(rest) >= 4 {
		return binary.BigEndian.Uint32(rest)
	}
	var abbrev uint32
	for i := range rest {
		abbrev |= uint32(rest[i]) << (24 - 8*i)
	}
	return abbrev
}

// link returns the link from node to its successor on a level. Its low half is that successor.
func (l *Skiplist) link(node uint32, level int) uint64 {
	return atomic.LoadUint64(&l.Arena.Words[int(node)+NodeHeader+level])
}

// sortsBefore reports whether the node that link points to sorts before key. abbrev is the
// abbreviation of key.
func (l *Skiplist) sortsBefore(link uint64, abbrev uint32, key sstable.Key) bool {
	if linkAbbrev := uint32(link >> 32); linkAbbrev != abbrev {
		return linkAbbrev < abbrev
	}
	return sstable.Compare(l.Arena.Key(uint32(link)), key) < 0
}

// seekGE returns the first node at or after key, or 0 if there is none.
func (l *Skiplist) seekGE(key sstable.Key) uint32 {
	abbrev := l.abbreviate(key.User)
	node := uint32(headNode)
	var next uint64
	for level := maxHeight - 1; level >= 0; level-- {
		for {
			next = l.link(node, level)
			if next == linkEnd || !l.sortsBefore(next, abbrev, key) {
				break
			}
			node = uint32(next)
		}
	}
	return uint32(next)
}

// path is the position of a backward scan. Nodes have no backward links, so a scan finds the
// previous node by moving forward from a nearby earlier one, which the path provides.
//
// path[0] is the current node. For each higher level, path has the last node of that level at or
// before the current node, or the head. Concurrent inserts can leave those nodes earlier than
// necessary, which only costs steps.
type path [maxHeight]uint32

// node returns the node at the position, or 0 if that is the head.
func (p *path) node() uint32 {
	if p[0] == headNode {
		return 0
	}
	return p[0]
}

// seekLT moves p to the last node before key and returns it, or 0 if there is none.
func (l *Skiplist) seekLT(p *path, key sstable.Key) uint32 {
	abbrev := l.abbreviate(key.User)
	node := uint32(headNode)
	for level := maxHeight - 1; level >= 0; level-- {
		for {
			next := l.link(node, level)
			if next == linkEnd || !l.sortsBefore(next, abbrev, key) {
				break
			}
			node = uint32(next)
		}
		p[level] = node
	}
	return p.node()
}

// First returns the first node, or 0 if the list is empty.
func (l *Skiplist) First() uint32 { return uint32(l.link(headNode, 0)) }

// last moves p to the last node and returns it, or 0 if the list is empty.
func (l *Skiplist) last(p *path) uint32 {
	*p = path{} // node 0 ends every level, so this is the position after the last node
	return l.stepBack(p)
}

// maxPathSteps limits the forward steps of stepBack on one level. More steps mean that many nodes
// have been inserted since the path was found. Every backward step would walk over all of them, so
// stepBack searches for a new path instead.
const maxPathSteps = 32

// stepBack moves p to the previous node and returns it, or 0 if there is none. It searches only the
// levels of the current node, and compares no keys, so a scan takes constant time for each step.
func (l *Skiplist) stepBack(p *path) uint32 {
	// The current node appears in the path once for each level that it is on.
	current := p[0]
	height := 1
	for height < maxHeight && p[height] == current {
		height++
	}

	// On the level above those, the path has a node that precedes the current one.
	node := uint32(headNode)
	if height < maxHeight {
		node = p[height]
	}

	// Descend from there, and stop just before the current node on each level.
	for level := height - 1; level >= 0; level-- {
		for steps := 0; ; steps++ {
			next := uint32(l.link(node, level))
			if next == current {
				break
			}
			if steps == maxPathSteps && current != 0 { // the end of the list has no key to seek
				return l.seekLT(p, l.Arena.Key(current))
			}
			node = next
		}
		p[level] = node
	}

	return p.node()
}

// Next returns the node after node, or 0.
func (l *Skiplist) Next(node uint32) uint32 { return uint32(l.link(node, 0)) }

// Insert links a node of the given height, which Arena.WriteNode has written. Keys never repeat,
// because every entry has its own sequence number.
func (l *Skiplist) Insert(node uint32, height int) {
	words := l.Arena.Words
	key := l.Arena.Key(node)
	abbrev := l.abbreviate(key.User)

	// Find the place of the key. The swap gives this insert exclusive use of the saved splice.
	s := l.lastSplice.Swap(nil)
	if s == nil {
		s = new(splice)
		l.findSplice(s, maxHeight-1, headNode, abbrev, key)
	} else if !l.spliceFits(s, abbrev, key) {
		l.findSplice(s, maxHeight-1, headNode, abbrev, key)
	}

	link := uint64(abbrev)<<32 | uint64(node)
	for level := 0; level < height; level++ {
		for {
			next := l.link(s.prev[level], level)
			if uint32(next) != s.next[level] {
				// Another insert has put a node into the gap, before or after the key.
				l.advanceSplice(s, level, abbrev, key)
				continue
			}

			// No reader follows this link until the node is on this level, so an ordinary store
			// suffices. The compare-and-swap then publishes the node, unless the gap has changed.
			words[int(node)+NodeHeader+level] = next
			prevLink := &words[int(s.prev[level])+NodeHeader+level]
			if atomic.CompareAndSwapUint64(prevLink, next, link) {
				s.prev[level] = node // for the next insert
				break
			}
		}
	}

	l.lastSplice.Store(s)
}

// spliceFits reports whether key belongs in the gap that s describes on level 0, and therefore on
// all levels. The search can then be skipped, so ascending inserts take constant time.
func (l *Skiplist) spliceFits(s *splice, abbrev uint32, key sstable.Key) bool {
	if s.prev[0] != headNode && sstable.Compare(l.Arena.Key(s.prev[0]), key) >= 0 {
		return false
	}
	next := l.link(s.prev[0], 0)
	return next == linkEnd || !l.sortsBefore(next, abbrev, key)
}

// findSplice positions s around key on all levels from top down, starting at node.
func (l *Skiplist) findSplice(s *splice, top int, node uint32, abbrev uint32, key sstable.Key) {
	for level := top; level >= 0; level-- {
		s.prev[level] = node
		l.advanceSplice(s, level, abbrev, key)
		node = s.prev[level]
	}
}

// advanceSplice moves s forward on one level until it is around key.
func (l *Skiplist) advanceSplice(s *splice, level int, abbrev uint32, key sstable.Key) {
	node := s.prev[level]
	for {
		next := l.link(node, level)
		if next == linkEnd || !l.sortsBefore(next, abbrev, key) {
			s.prev[level] = node
			s.next[level] = uint32(next)
			return
		}
		node = uint32(next)
	}
}

// ListIter iterates over a Skiplist. It needs no Close. The caller must hold a reference to the
// memtable for as long as it uses the iterator or its keys and values, which point into the arena.
type ListIter struct {
	List *Skiplist
	Seq  sstable.Seq // SeekGE skips newer versions of the key that it seeks
	node uint32      // 0 when exhausted
	path path        // of the last backward move
}

// moveTo makes node the current node, and reports whether there is one.
func (it *ListIter) moveTo(node uint32) bool {
	it.node = node
	return node != 0
}

func (it *ListIter) First() bool { return it.moveTo(it.List.First()) }

func (it *ListIter) Last() bool { return it.moveTo(it.List.last(&it.path)) }

func (it *ListIter) SeekGE(user []byte) bool {
	return it.moveTo(it.List.seekGE(sstable.MakeKey(user, it.Seq, maxKind)))
}

func (it *ListIter) SeekLT(user []byte) bool {
	return it.moveTo(it.List.seekLT(&it.path, sstable.MakeKey(user, sstable.SeqMax, maxKind)))
}

func (it *ListIter) Next() bool { return it.node != 0 && it.moveTo(it.List.Next(it.node)) }

// Prev moves to the previous node. It searches from the top only after a forward move. Backward
// links would avoid that search, but cost space and another atomic operation for each insert.
func (it *ListIter) Prev() bool {
	switch it.node {
	case 0:
		return false
	case it.path[0]: // the path still leads to the current node
		return it.moveTo(it.List.stepBack(&it.path))
	}
	return it.moveTo(it.List.seekLT(&it.path, it.Key()))
}

func (it *ListIter) Key() sstable.Key { return it.List.Arena.Key(it.node) }

func (it *ListIter) Value() []byte { return it.List.Arena.Value(it.node) }

func (it *ListIter) Err() error { return nil }

func (it *ListIter) Close() error { return nil }

var _ sstable.Iterator = (*ListIter)(nil)
