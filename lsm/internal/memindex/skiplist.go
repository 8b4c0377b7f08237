package memindex

import (
	"bytes"
	"encoding/binary"
	"sync/atomic"

	"kvd/sstable"
)

// Skiplist is an ordered set of nodes of an arena: concurrent inserts by compare-and-swap, readers
// without locks, nothing ever removed.
//
// A link is code<<32 | node, code being an order-preserving 32-bit abbreviation of the node's key.
// Most comparisons are decided by the code in the link, without touching the node: on random
// 16-byte keys that saves a third of the cost of an insert, which is cache misses.
//
// Invariants: level 0 holds every node in the order of sstable.Compare; a node on level i is on all
// levels below.
type Skiplist struct {
	Arena  *Arena
	prefix []byte // keys are abbreviated after this prefix; fixed
	finger atomic.Pointer[splice]
}

const (
	maxHeight   = 16 // e^16 nodes, more than an arena holds
	headNode    = 1  // holds no key
	headWords   = NodeHeader + maxHeight
	linkEnd     = uint64(0)
	FirstOffset = headNode + headWords // first free word of an empty list
)

// heightLimits[h] is the bound below which a random 32-bit number gives a height above h+1:
// each level holds 1/e of the one below, measured 9 % faster to search than 1/4.
var heightLimits = [maxHeight - 1]uint32{
	1580030168, 581260615, 213833830, 78665070, 28939262, 10646160, 3916503, 1440801,
	530041, 194991, 71733, 26389, 9708, 3571, 1313,
}

// HeightOf draws the height of entry i of a batch. It is a function of the batch's seed, so that
// the exact space of a batch is known before its entries are inserted: space is reserved under the
// commit lock, entries are written outside it.
func HeightOf(seed uint64, i uint32) int {
	x := seed + uint64(i)*0x9e3779b97f4a7c15
	x = (x ^ x>>30) * 0xbf58476d1ce4e5b9 // the finalizer of splitmix64
	x = (x ^ x>>27) * 0x94d049bb133111eb
	r := uint32(x >> 32)
	h := 1
	for h < maxHeight && r < heightLimits[h-1] {
		h++
	}
	return h
}

// splice is a position between two nodes on every level.
type splice struct {
	prev, next [maxHeight]uint32
}

// Init makes l an empty list in a that abbreviates keys after prefix.
func (l *Skiplist) Init(a *Arena, prefix []byte) {
	l.Arena = a
	l.prefix = prefix
	clear(a.Words[:FirstOffset])
	l.finger.Store(nil)
}

// code abbreviates a user key. If the codes of two keys differ, they are in the same order as the
// keys. Equal codes say nothing about the order.
func (l *Skiplist) code(user []byte) uint32 {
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
	var c uint32
	for i := range rest {
		c |= uint32(rest[i]) << (24 - 8*i)
	}
	return c
}

func (l *Skiplist) link(node uint32, level int) uint64 {
	return atomic.LoadUint64(&l.Arena.Words[int(node)+NodeHeader+level])
}

// before reports whether the node that link points to sorts before key, whose code is given.
func (l *Skiplist) before(link uint64, code uint32, key sstable.Key) bool {
	if c := uint32(link >> 32); c != code {
		return c < code
	}
	return sstable.Compare(l.Arena.Key(uint32(link)), key) < 0
}

// seekGE returns the first node at or after key, 0 when there is none.
func (l *Skiplist) seekGE(key sstable.Key) uint32 {
	code := l.code(key.User)
	node := uint32(headNode)
	var next uint64
	for level := maxHeight - 1; level >= 0; level-- {
		for {
			next = l.link(node, level)
			if next == linkEnd || !l.before(next, code, key) {
				break
			}
			node = uint32(next)
		}
	}
	return uint32(next)
}

// path has, for each level, the last node of that level at or before a position, or the head.
// Concurrent inserts can make its upper nodes earlier than necessary, which only costs steps.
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
	code := l.code(key.User)
	node := uint32(headNode)
	for level := maxHeight - 1; level >= 0; level-- {
		for {
			next := l.link(node, level)
			if next == linkEnd || !l.before(next, code, key) {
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
	*p = path{} // the end, which is on every level
	return l.stepBack(p)
}

// maxPathSteps on one level show that many nodes were inserted since a path was found. Unless it is
// found again, each backward step would walk over all of them.
const maxPathSteps = 32

// stepBack moves p to the previous node and returns it, or 0 if there is none. It searches only the
// levels of the current node, and compares no keys, so a scan takes constant time for each step.
func (l *Skiplist) stepBack(p *path) uint32 {
	current := p[0]
	height := 1
	for height < maxHeight && p[height] == current {
		height++
	}

	node := uint32(headNode)
	if height < maxHeight {
		node = p[height]
	}

	for level := height - 1; level >= 0; level-- {
		for steps := 0; ; steps++ {
			next := uint32(l.link(node, level))
			if next == current {
				break
			}
			if steps == maxPathSteps && current != 0 {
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

// Insert links a node that has been written, of the given height. Keys never repeat: every entry
// has its own sequence number.
func (l *Skiplist) Insert(at uint32, height int) {
	words := l.Arena.Words
	key := l.Arena.Key(at)
	code := l.code(key.User)
	s := l.finger.Swap(nil)
	if s == nil {
		s = new(splice)
		l.findSplice(s, maxHeight-1, headNode, code, key)
	} else if !l.between(s, code, key) {
		l.findSplice(s, maxHeight-1, headNode, code, key)
	}

	link := uint64(code)<<32 | uint64(at)
	for level := 0; level < height; level++ {
		for {
			next := l.link(s.prev[level], level)
			if uint32(next) != s.next[level] {
				l.findLevel(s, level, code, key)
				continue
			}
			words[int(at)+NodeHeader+level] = next // not linked on this level yet: no reader
			slot := &words[int(s.prev[level])+NodeHeader+level]
			if atomic.CompareAndSwapUint64(slot, next, link) {
				s.prev[level] = at
				break
			}
		}
	}
	l.finger.Store(s)
}

// between reports whether key belongs in the gap that s describes on level 0, and therefore on all
// levels. The search can then be skipped, so ascending inserts take constant time.
func (l *Skiplist) between(s *splice, code uint32, key sstable.Key) bool {
	if s.prev[0] != headNode && sstable.Compare(l.Arena.Key(s.prev[0]), key) >= 0 {
		return false
	}
	next := l.link(s.prev[0], 0)
	return next == linkEnd || !l.before(next, code, key)
}

// findSplice positions s around key on all levels from top down, starting at node.
func (l *Skiplist) findSplice(s *splice, top int, node uint32, code uint32, key sstable.Key) {
	for level := top; level >= 0; level-- {
		s.prev[level] = node
		l.findLevel(s, level, code, key)
		node = s.prev[level]
	}
}

// findLevel moves s forward on one level until it is around key.
func (l *Skiplist) findLevel(s *splice, level int, code uint32, key sstable.Key) {
	node := s.prev[level]
	for {
		next := l.link(node, level)
		if next == linkEnd || !l.before(next, code, key) {
			s.prev[level] = node
			s.next[level] = uint32(next)
			return
		}
		node = uint32(next)
	}
}

// ListIter iterates over a Skiplist, under the same conditions as RunIter.
type ListIter struct {
	List *Skiplist
	Seq  sstable.Seq // SeekGE skips newer versions of the key that it seeks
	node uint32      // 0 when exhausted
	path path        // of the last backward move
}

func (it *ListIter) at(node uint32) bool { it.node = node; return node != 0 }

func (it *ListIter) First() bool { return it.at(it.List.First()) }

func (it *ListIter) Last() bool { return it.at(it.List.last(&it.path)) }

func (it *ListIter) SeekGE(user []byte) bool {
	return it.at(it.List.seekGE(sstable.MakeKey(user, it.Seq, 0xff)))
}

func (it *ListIter) SeekLT(user []byte) bool {
	return it.at(it.List.seekLT(&it.path, sstable.MakeKey(user, sstable.SeqMax, 0xff)))
}

func (it *ListIter) Next() bool { return it.node != 0 && it.at(it.List.Next(it.node)) }

// Prev searches from the top only after a forward move. Backward links would instead cost space
// and another atomic operation for each insert.
func (it *ListIter) Prev() bool {
	switch it.node {
	case 0:
		return false
	case it.path[0]:
		return it.at(it.List.stepBack(&it.path))
	}
	return it.at(it.List.seekLT(&it.path, it.Key()))
}

func (it *ListIter) Key() sstable.Key { return it.List.Arena.Key(it.node) }

func (it *ListIter) Value() []byte { return it.List.Arena.Value(it.node) }

func (it *ListIter) Err() error { return nil }

func (it *ListIter) Close() error { return nil }

var _ sstable.Iterator = (*ListIter)(nil)
