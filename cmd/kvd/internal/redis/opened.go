package redis

import (
	"cmp"
	"maps"
	"slices"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/memory"
)

// A command on a list or a sorted set decodes the stored value, changes it, and encodes it again.
// This file avoids repeating that for each command of a MULTI or a script. A collection stays open,
// which means decoded in memory with its changes buffered. It is saved, or encoded and written to
// the transaction, only when its stored form is needed. See openedSet.

// Open collections take scratch memory (memory.Meter.Scratch). All of them are saved and dropped
// when that exceeds maxOpenedBytes, plus decodedGrowth times the largest of their stored values.
const (
	maxOpenedBytes = 4 << 20
	decodedGrowth  = 16
)

// decoded is a list or a sorted set that buffers its changes.
type decoded interface {
	Len() int
	Save(expiry frontend.Expiry) error
}

// opened is a decoded collection, together with the key and the stored value that it came from,
// its container (collections.go).
type opened struct {
	decoded
	container
	isWritable bool // the memory for writing it has been reserved
	isKept     bool // it has outlasted the command that decoded it
}

// openedSet keeps lists and sorted sets decoded from one command of a MULTI or a script to the
// next, so that each is decoded and encoded once. These invariants hold between commands:
//
//   - The transaction lacks only the buffered changes to the elements. It always shows correctly
//     whether the key exists, its type and its expiry, so commands such as TTL need no save.
//   - If a command has failed after it changed some elements, Save fails too, so that the partial
//     change is never stored. A failure of Save is never a replyError, so it aborts the MULTI or
//     the script.
type openedSet struct {
	byKey   map[string]*opened // without the bucket prefix
	largest int                // size of the largest stored value that has been opened
}

// bufferedCommands sets the flag buffered on commands that access their keys only through
// openDecoded. Such a command uses an open collection as it is, and leaves it open.
func bufferedCommands(all []command) []command {
	for i := range all {
		all[i].flags |= buffered
	}
	return collectionCommands(all)
}

// ignoresElements has the commands that do not look at the elements of a collection, so it need not
// be saved before them. They often accompany writes.
var ignoresElements = map[string]bool{"expire": true, "pexpire": true, "expireat": true,
	"pexpireat": true, "persist": true, "ttl": true, "pttl": true, "exists": true, "type": true}

// openDecoded returns the collection at a key. It calls decode unless an earlier command has left
// the collection open.
func openDecoded[T decoded](c *call, arg []byte, kind byte,
	decode func(s container) (T, error)) (none T, err error) {
	if o := c.opened.byKey[string(arg)]; o != nil && o.kind == kind {
		c.countLookup(true)
		if c.Writes && !o.isWritable && !c.Reserve(memory.WriteCopies*len(o.value)) {
			return none, memory.ErrShort
		}
		o.isWritable = o.isWritable || c.Writes
		return o.decoded.(T), nil
	}

	s, err := c.openContainer(arg, kind)
	if err = cmp.Or(err, c.addWork(int64(len(s.content)))); err != nil {
		return none, err
	}

	d, err := decode(s)
	if err == nil && c.flags&buffered != 0 {
		if c.opened.byKey == nil {
			c.opened.byKey = map[string]*opened{}
		}
		c.opened.byKey[string(arg)] = &opened{decoded: d, container: s, isWritable: c.Writes}
		c.opened.largest = max(c.opened.largest, len(s.value))
	}
	return d, err
}

// prepare is called before r runs. It saves the collections that r is going to access in their
// stored form, and all of them if r is a script or they take too much memory. If no collection
// remains open, it also releases the scratch memory of earlier commands.
func (s *openedSet) prepare(r *request, meter *memory.Meter) (err error) {
	switch {
	case len(s.byKey) == 0: // nothing to save
	case r.flags&scripted != 0 || meter.Scratch > maxOpenedBytes+decodedGrowth*s.largest:
		err = s.saveAll()
	case r.flags&buffered == 0 && !ignoresElements[r.name]:
		for _, key := range r.keys.of(r.args) {
			err = cmp.Or(err, s.save(string(key)))
		}
	}
	if len(s.byKey) == 0 {
		meter.Scratch = 0
	}
	return err
}

// settle is called after r has run. It makes the transaction and the open collections of r agree
// again on whether each key exists, and on its expiry.
func (s *openedSet) settle(r *request, t frontend.Txn) (err error) {
	if len(s.byKey) == 0 {
		return nil
	}

	for _, key := range r.keys.of(r.args) {
		switch o := s.byKey[string(key)]; {
		case o == nil: // the key is not open
		case o.value == nil || o.Len() == 0:
			// The key did not exist when it was opened, or has no elements left. The command may
			// thus have created or deleted it, which the transaction must show at once.
			err = cmp.Or(err, s.save(string(key)))
		case r.flags&(buffered|writes) == writes:
			// A command such as EXPIRE has written directly to the transaction.
			h := t.Has(o.key)
			o.expires = h.Expires
			// The version 0 means that the command has deleted the key.
			if h.Version == 0 {
				delete(s.byKey, string(key))
			}
		default:
			o.isKept = true
		}
	}

	return err
}

// save writes and drops the collection at a key, if there is one.
func (s *openedSet) save(key string) error {
	o := s.byKey[key]
	if o == nil {
		return nil
	}
	delete(s.byKey, key)
	if o.isKept && o.isWritable {
		// Earlier commands may have written this key too. The transaction of a standalone node can
		// discard such writes when a later command overwrites the key, but does so only if that
		// command has read a key; see txnreplace.go in package standalone. Without this read, whose
		// result is not needed, all those writes would count toward the size of the transaction.
		o.c.Txn.Has(o.key)
	}
	return o.Save(frontend.Expiry{At: o.expires})
}

func (s *openedSet) saveAll() error {
	if len(s.byKey) == 0 {
		return nil
	}
	for _, key := range slices.Sorted(maps.Keys(s.byKey)) {
		if err := s.save(key); err != nil {
			return err
		}
	}
	return nil
}
