package redis

import (
	"cmp"
	"maps"
	"slices"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/memory"
)

// The collections of an openedSet are saved and dropped when the scratch memory, which is reserved
// for decoded values (memory.Meter.Scratch), exceeds maxOpenedBytes, plus decodedGrowth times the
// largest of their stored values.
const (
	maxOpenedBytes = 4 << 20
	decodedGrowth  = 16
)

// decoded is a list or a sorted set that buffers its changes.
type decoded interface {
	Len() int
	Save(expiry frontend.Expiry) error
}

// opened is a decoded collection, together with the stored value that it came from.
type opened struct {
	decoded
	container
	isWritable bool // the memory for writing it has been reserved
	isKept     bool // it has outlasted the command that decoded it
}

// openedSet keeps lists and sorted sets decoded from one command of a MULTI or a script to the
// next, so that each is decoded and encoded once. These invariants hold between commands:
//
//   - Only the elements may be outdated in the transaction. Whether the key exists, its type and
//     its expiry are current.
//   - If a command has failed after it changed some elements, Save fails too, so that the partial
//     change is never stored. A failure of Save is never a replyError, so it aborts the MULTI or
//     the script.
type openedSet struct {
	byKey   map[string]*opened // without the bucket prefix
	largest int                // size of the largest stored value that has been opened
}

// bufferedCommands marks the commands that access their keys only through openDecoded.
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

// settle restores the first invariant of openedSet after r has run.
func (s *openedSet) settle(r *request, t frontend.Txn) (err error) {
	if len(s.byKey) == 0 {
		return nil
	}

	for _, key := range r.keys.of(r.args) {
		switch o := s.byKey[string(key)]; {
		case o == nil: // the key is not open
		case o.value == nil || o.Len() == 0:
			// The command may have created the key or removed its last element.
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
		// A transaction of a standalone node drops its earlier writes of a key only in a step (one
		// command) that reads. The result of this read is not needed, but without it those writes
		// would all count toward the size of the transaction.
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
