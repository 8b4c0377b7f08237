package replica

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"errors"

	"kvd/lsm"
	"kvd/replication/access"
	"kvd/replication/ring"
)

// UsersKey holds the user policy of a standalone node, which lists the users and their permissions;
// see package access.
//
// In a cluster, the topology holds only a reference to the valid policy: its version and its hash.
// A member stores each policy under this prefix, followed by that version and hash. It may have
// several, because a policy is stored before the topology that names it is chosen.
var UsersKey = []byte{MetaPrefix, 'u'}

// UsersRecord is a stored policy.
type UsersRecord struct {
	Ref  ring.UsersRef
	Data []byte // the encoded policy; immutable
}

// NewUsersRecord encodes p. The record of a policy that has never been changed is zero.
func NewUsersRecord(p *access.Policy) UsersRecord {
	if p.Version() == 0 {
		return UsersRecord{}
	}
	data := p.Encode()
	return UsersRecord{ring.UsersRef{Version: p.Version(), Enabled: p.Enabled(),
		Hash: sha256.Sum256(data)}, data}
}

// IsValid reports whether the data has the hash in the reference.
func (r *UsersRecord) IsValid() bool { return sha256.Sum256(r.Data) == r.Ref.Hash }

// Key returns the key under which a member stores the record.
func (r *UsersRecord) Key() []byte {
	key := binary.BigEndian.AppendUint64(bytes.Clone(UsersKey), r.Ref.Version)
	return append(key, r.Ref.Hash[:]...)
}

func isUsersKey(k []byte) bool {
	return bytes.HasPrefix(k, UsersKey) && len(k) == len(UsersKey)+8+sha256.Size
}

// Load sets r.Data to the stored policy that r.Ref names, or to nil if there is none.
// A policy with the wrong hash counts as missing.
func (r *UsersRecord) Load(s Store) (err error) {
	r.Data, err = s.Get(nil, r.Key())
	if err != nil || !r.IsValid() {
		r.Data = nil
	}
	if errors.Is(err, lsm.ErrNotFound) {
		return nil
	}
	return err
}

// Save stores a policy, unless an intact copy is present. It does not sync.
func (r *UsersRecord) Save(s Store) error {
	if have, err := s.Get(nil, r.Key()); err == nil && bytes.Equal(have, r.Data) {
		return nil
	}
	return put(s, r.Key(), r.Data)
}

// Prune deletes the policies up to the version of r, except r itself. It is called once a
// topology that names r is durable, so no later topology can name them. Later versions are kept,
// because a proposed topology may rely on them.
func (r *UsersRecord) Prune(s Store) error {
	var b lsm.Batch
	keep := r.Key()
	it := s.Iter(UsersKey, binary.BigEndian.AppendUint64(bytes.Clone(UsersKey), r.Ref.Version+1))
	n := 0
	for it.Next() {
		if !bytes.Equal(it.Key(), keep) {
			b.Delete(it.Key())
			n++
		}
	}
	if err := it.Close(); err != nil || n == 0 {
		return err
	}
	return applyMetadata(s, &b)
}
