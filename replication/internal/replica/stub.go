package replica

import (
	"errors"

	"kvd/lsm"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// A write has to know what it replaces: its clock, and its digest for the tree. Of objects in an
// object store the engine keeps just that on the disk, as their stubs. So a write that replaces all
// values there, as nearly every one does, makes no request, and goes on while the store is away. It
// stores exactly what it would have stored after a request.

// ObjectStub is the lsm.Tier.Stub function for the database of a Cluster.
func ObjectStub(dst, key, value []byte) []byte {
	if _, _, isObject := ObjectKey(key); !isObject {
		return dst
	}
	o, err := version.DecodeObject(value)
	if err != nil {
		return dst // whoever needs it will hear why
	}
	return o.AppendStub(dst)
}

// stubStore is a Store that may have the stub of a value at hand: see lsm.DB.GetStub.
type stubStore interface {
	GetStub(dst, key []byte) (value []byte, isStub bool, err error)
}

func (s EngineStore) GetStub(dst, key []byte) (value []byte, isStub bool, err error) {
	return s.DB.GetStub(dst, key)
}

// errNeedsValues ends a write by stubs that keeps one of the values. Nothing has changed.
var errNeedsValues = errors.New("the write needs values that are in a remote SSTable")

// mayUseStubs reports whether the work may meet stubs: what must not wait meets nothing cold.
func (r *Replica) mayUseStubs(w *Work) bool {
	if !r.hasRemote || w.noWait {
		return false
	}
	_, hasStubs := r.store.(stubStore)
	return hasStubs
}

// readOne reads an object, or only its digest if that is what the work is for and a stub has it.
func (r *Replica) readOne(w *Work) (err error) {
	if w.OnlyDigest && r.mayUseStubs(w) {
		c := change{key: w.Key}
		if err := r.readStub(w.Part, &c); err != errNeedsValues {
			w.Result.Digest = c.oldDigest()
			return err
		}
	}
	w.Result.Object, w.Result.Encoded, err = r.readFor(w, w.Key)
	w.Result.Digest = digestOf(&w.Result.Object, w.Result.Encoded)
	return err
}

// writeWithStubs does an update or a merge by stubs where these are enough, else by the objects.
func (r *Replica) writeWithStubs(w *Work, write func(*Replica, *Work) error) error {
	if r.mayUseStubs(w) {
		w.useStubs = true
		err := write(r, w)
		if w.useStubs = false; err != errNeedsValues {
			return err
		}
	}
	return write(r, w)
}

// prefetchStub is fetch for a write by stubs.
func (r *Replica) prefetchStub(part ring.Partition, key []byte) error {
	_, _, err := r.store.(stubStore).GetStub(nil, DataKey(part, key))
	if errors.Is(err, lsm.ErrTierAway) {
		return err
	}
	return nil
}

// readStub reads the stub of the object that a change is about, or the object if that is as near.
func (r *Replica) readStub(part ring.Partition, c *change) error {
	data, isStub, err := r.store.(stubStore).GetStub(nil, DataKey(part, c.key))
	if !isStub {
		c.old, c.stored, err = decodeStored(data, err, part, c.key)
		return err
	}
	stub, err := version.DecodeStub(data)
	if err != nil {
		return errNeedsValues // of another version
	}
	c.old, c.stub = stub.Object, &stub
	return nil
}

// oldDigest is the digest of the object before the change.
func (c *change) oldDigest() uint64 {
	if c.stub != nil {
		return c.stub.Digest
	}
	return digestOf(&c.old, c.stored)
}

// updated is the object after a write; ok is false if a stub is not enough to tell.
func (c *change) updated(seen version.Clock, s version.Sibling) (next version.Object, ok bool) {
	if c.stub != nil {
		return c.stub.Update(seen, s, c.policy)
	}
	return c.old.Update(seen, s, c.policy), true
}

// merged is the object after another one has come; ok is false if a stub is not enough to tell.
func (c *change) merged(other version.Object) (next version.Object, ok bool) {
	if c.stub != nil {
		return c.stub.Merge(other, c.policy)
	}
	return version.Merge(c.old, other, c.policy), true
}
