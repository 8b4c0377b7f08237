package hashpages

import (
	"iter"
	"slices"

	"kvd/cmd/kvd/internal/collection"
	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/memory"
)

// This file chooses the format of a changed list, and writes it.
//
// A change that leaves a list above maxSingleListBytes gives it a tree, and one that leaves it at
// minPagedListBytes makes it a single value again. As for a sorted set, the tree is optional up to
// collection.MaxBytes.
const (
	maxSingleListBytes = 16 << 10
	minPagedListBytes  = 8 << 10
)

// The head and the tail in the root are buffers. One that exceeds maxEndBytes passes elements to
// the tree, and one that has shrunk below minEndBytes takes some from it, until it has endBytes.
// Each element counts with endElementBytes more than its size. Both ends together cannot exceed
// minPagedListBytes, so the tree is never empty.
const (
	endBytes        = 2 << 10
	minEndBytes     = endBytes / 2
	maxEndBytes     = minPagedListBytes / 2
	endElementBytes = 8
)

// A list of at most fewElements gets no optional tree, whose keys would cost more than they save.
const fewElements = 4

func canPageLists(t frontend.Txn) bool { return frontend.IsAtomic(t) && frontend.HasNewFeatures(t) }

// fitting returns how many of the first elements an end of the given size can hold.
func fitting(elements iter.Seq2[int, []byte], size int) (n int) {
	for _, element := range elements {
		if size -= len(element) + endElementBytes; size < 0 {
			break
		}
		n++
	}
	return n
}

// endBytes returns the size of the elements as an end counts it, or a little more.
func (d *deque) endBytes() int { return d.bytes + d.len()*endElementBytes }

// Save writes the changes, in the format that suits the size. Without elements it deletes the key.
// It must be the last call on l.
func (l *List) Save(expiry frontend.Expiry) error {
	if !l.isChanged || l.failure != nil {
		return l.failure
	}
	if t, ok := l.txn.(*frontend.Metered); ok && !t.Reserve(memory.WriteCopies*l.addedBytes) {
		return memory.ErrShort
	}

	if l.tree != nil && l.bytes() <= minPagedListBytes {
		if err := l.convertToSingle(0, l.Len()); err != nil {
			return err
		}
	}
	if (l.tree != nil || l.removed != nil) && !frontend.IsAtomic(l.txn) {
		return ErrNoListPages
	}
	if l.tree != nil {
		return l.saveTree(expiry)
	}

	if l.removed != nil {
		l.removed.flushTo(l.txn)
		l.txn.Delete(l.removed.ownerKey)
	}
	prefersPages := l.bytes() > maxSingleListBytes && l.Len() > fewElements &&
		l.txn.Bytes() < maxConvertingTxnBytes && canPageLists(l.txn) && frontend.PrefersPages(l.txn)
	putList(l.txn, l.key, l.head.all(), expiry, prefersPages)
	return nil
}

// CreateList replaces the value of a key with a list. It uses pages only if it must.
func CreateList(t frontend.Txn, key []byte, elements [][]byte, expiry frontend.Expiry) error {
	if collection.ListBytes(elements) > collection.MaxBytes && !canPageLists(t) {
		return ErrNoListPages
	}
	putList(t, key, elements, expiry, false)
	return nil
}

// putList writes a whole list. One that needs pages where there can be none stays a single value.
// An import can store such a list, and it must be possible to shorten it.
func putList(t frontend.Txn, key []byte, elements [][]byte, expiry frontend.Expiry,
	prefersPages bool) {
	switch {
	case len(elements) == 0:
		t.Delete(key)
	case prefersPages || (collection.ListBytes(elements) > collection.MaxBytes && canPageLists(t)):
		buildList(key, newID(), newID(), elements).create(t, expiry)
	default:
		expiry.Put(t, key, collection.EncodeList(elements))
	}
}

// convertToSingle keeps only the elements at the positions [from, to), all in the head.
func (l *List) convertToSingle(from, to int) error {
	elements, err := l.Range(from, to)
	if err != nil {
		return err
	}
	l.head, l.tail = dequeOf(slices.Clone(elements)), deque{}
	l.addedBytes += l.head.bytes
	return l.abandonTree()
}

// abandonTree removes all elements of the tree, and appends the tail to the head.
func (l *List) abandonTree() error {
	// The sweeper is slow, and could not keep up with a queue that is often emptied.
	if l.tree.isCheapToRemove() && frontend.ClaimCleanup(l.txn, l.tree.maxParts()) {
		if err := l.tree.removeTree(); err != nil {
			return err
		}
		l.removed = l.tree.table
	}
	l.tree = nil
	l.head.replace(l.head.len(), l.head.len(), l.tail.all()...)
	l.tail = deque{}
	return nil
}

func (l *List) saveTree(expiry frontend.Expiry) error {
	// Both ends spill first, which leaves enough in the tree for the refills.
	for _, step := range [...]func(Side) error{l.spill, l.refill} {
		for _, side := range [...]Side{Left, Right} {
			if err := step(side); err != nil {
				return err
			}
		}
	}

	ends := listEnds{l.topChecksum, l.head.all(), l.tail.all()}
	if l.isTreeChanged {
		ends.topChecksum = l.tree.writeNodes()
	}
	l.tree.ends = ends.appendTo(make([]byte, 0, 2*checksumBytes+l.head.bytes+l.tail.bytes))
	expiry.Put(l.txn, l.key, l.tree.root.encode())
	l.tree.flushTo(l.txn)
	return nil
}

func (l *List) end(side Side) *deque {
	if side == Left {
		return &l.head
	}
	return &l.tail
}

// spill passes the inner elements of an end that is too large to the tree.
func (l *List) spill(side Side) (err error) {
	end := l.end(side)
	if end.endBytes() <= maxEndBytes {
		return nil
	}

	l.isTreeChanged = true
	all := end.all()
	if side == Left {
		kept := fitting(slices.All(all), endBytes)
		err = l.tree.insertElements(0, all[kept:])
		end.replace(kept, len(all))
	} else {
		spilled := len(all) - fitting(slices.Backward(all), endBytes)
		err = l.tree.insertElements(int(l.tree.fields), all[:spilled])
		end.replace(0, spilled)
	}
	return err
}

// refill gives an end that has become too small the adjacent elements of the tree.
func (l *List) refill(side Side) error {
	end, t := l.end(side), l.tree
	if !end.hasShrunk || end.endBytes() >= minEndBytes {
		return nil
	}

	free := endBytes - end.endBytes()
	r := edit{to: t.countFor(free)}
	if side == Right {
		r = edit{from: int(t.fields) - r.to, to: int(t.fields)}
	}
	links, err := t.collect(between(r.from, r.to))
	if err != nil {
		return err
	}

	// Drop the inner candidates that do not fit, before their blobs are read.
	for _, link := range links {
		free -= link.name.size + endElementBytes
	}
	for free < 0 {
		inner := links[0]
		if side == Left {
			inner, links = links[len(links)-1], links[:len(links)-1]
			r.to--
		} else {
			links = links[1:]
			r.from++
		}
		free += inner.name.size + endElementBytes
	}
	elements, err := t.elementsOf(links)
	if err != nil || len(elements) == 0 {
		return err
	}

	at := 0
	if side == Left {
		at = end.len()
	}
	end.replace(at, at, elements...)
	l.isTreeChanged = true
	return t.removeElements(r)
}
