package replica

import (
	"errors"

	"kvd/lsm"
	"kvd/replication/internal/cas"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// A write needs the vector clock of the object that it replaces, and its digest for the Merkle
// tree. The engine may have moved that object to an object store such as S3, in a remote SSTable.
// It then keeps exactly these two on the local disk, as a stub. A write that replaces all values of
// such an object, as almost every write does, therefore makes no request to the object store and
// succeeds while that store is unreachable. It stores the same bytes as it would after reading the
// full object.

// ObjectStub is the lsm.Tier.Stub function for the database of a Cluster.
func ObjectStub(dst, key, value []byte) []byte {
	if _, _, isObject := ObjectKey(key); !isObject {
		return dst
	}
	o, err := version.DecodeObject(value)
	if err != nil {
		return dst // no stub; a read of the object reports the error
	}
	return o.AppendStub(dst)
}

// stubStore is a Store that may have local stubs of remote values; see lsm.Hooks.GetStub.
type stubStore interface {
	GetStub(dst, key []byte) (value []byte, isStub bool, err error)
}

func (s EngineStore) GetStub(dst, key []byte) (value []byte, isStub bool, err error) {
	return s.DB.Hooks().GetStub(dst, key)
}

// errNeedsValues aborts a stub-based write that would keep one of the old values. The write has had
// no effect.
var errNeedsValues = errors.New("the write needs values that are in a remote SSTable")

// mayUseStubs reports whether w should read stubs. Non-blocking work never reads remote objects, so
// it does not use them.
func (st *objectStore) mayUseStubs(w *Work) bool {
	if !st.hasRemote || w.noWait {
		return false
	}
	_, hasStubs := st.store.(stubStore)
	return hasStubs
}

// readOne reads an object. If w needs only the digest, a stub suffices.
func (st *objectStore) readOne(w *Work) (err error) {
	if w.OnlyDigest && st.mayUseStubs(w) {
		c := change{key: w.Key}
		if err := st.readStub(w.Part, &c); err != errNeedsValues {
			w.Result.Digest = c.oldDigest()
			return err
		}
	}

	// The stub of a deleted commit record is as good as the record; see readClearedCommit.
	if cas.IsCommitKey(w.Key) && st.mayUseStubs(w) && st.readClearedCommit(w) {
		return nil
	}
	if w.OnlyDigest && w.noWait {
		return st.tryReadDigest(w)
	}

	w.Result.Object, w.Result.Encoded, err = st.readFor(w, w.Key)
	w.Result.Digest = digestOf(&w.Result.Object, w.Result.Encoded)
	return err
}

// withStubs runs an update or a merge with stubs, and repeats it with the full objects if the
// stubs are not sufficient.
func (wr *writer) withStubs(w *Work, write func(*writer, *Work) error) error {
	if wr.objects.mayUseStubs(w) {
		w.useStubs = true
		err := write(wr, w)
		w.useStubs = false
		if err != errNeedsValues {
			return err
		}
	}
	return write(wr, w)
}

// prefetchStub reads a stub into the cache before its partition is locked. Like prefetch, it fails
// only if the object store is unreachable. The read under the lock reports any other error.
func (st *objectStore) prefetchStub(part ring.Partition, key []byte) error {
	_, _, err := st.store.(stubStore).GetStub(nil, DataKey(part, key))
	if errors.Is(err, lsm.ErrTierAway) {
		return err
	}
	return nil
}

// readStub sets c.old from the stub of c.key, or from the object itself if that is local.
func (st *objectStore) readStub(part ring.Partition, c *change) error {
	data, isStub, err := st.store.(stubStore).GetStub(nil, DataKey(part, c.key))
	if !isStub {
		c.old, c.stored, err = decodeStored(data, err, part, c.key)
		return err
	}
	stub, err := version.DecodeStub(data)
	if err != nil {
		return errNeedsValues // the stub has the format of another release, so read the object
	}
	c.old = stub.Object
	c.stub = &stub
	return nil
}

// oldDigest is the digest of the object before the change.
func (c *change) oldDigest() uint64 {
	if c.stub != nil {
		return c.stub.Digest
	}
	return digestOf(&c.old, c.stored)
}

// updated returns the object after a write of s with the causal context seen. old is the stored
// object, or what writeBase has made of it. ok is false if the result would keep an old value,
// which a stub lacks.
func (c *change) updated(old version.Object, seen version.Clock,
	s version.Sibling) (next version.Object, ok bool) {
	if c.stub != nil {
		return version.Stub{Object: old}.Update(seen, s, c.policy)
	}
	return c.scratch.arena().Update(old, seen, s, c.policy), true
}

// merged returns the object after a merge with other. ok is false if the stub is not sufficient.
func (c *change) merged(other version.Object) (next version.Object, ok bool) {
	if c.stub != nil {
		return c.stub.Merge(other, c.policy)
	}
	return c.scratch.arena().Merge(c.old, other, c.policy), true
}
