package replica

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	"kvd/lsm"
	"kvd/replication/ring"
)

// A store records the node and the placement to which it belongs. The first start claims the store
// by writing these records, and later starts verify them, so that a node does not run on the wrong
// data directory.

var (
	IdentityKey    = []byte{MetaPrefix, 'i', 'd'} // the node ID
	PlacementKey   = []byte{MetaPrefix, 'p'}      // big-endian digest, then a description
	IncarnationKey = []byte{MetaPrefix, 'n'}      // big-endian u32
	EnrollmentKey  = []byte{MetaPrefix, 'y'}      // JSON
)

// ClaimStore verifies that the store belongs to self, or claims it if it has no data. It returns
// the last stored incarnation, or 0 after a first start or the loss of a disk.
func ClaimStore(s Store, self ring.NodeID) (last uint32, err error) {
	have, err := s.Get(nil, IdentityKey)
	switch {
	case errors.Is(err, lsm.ErrNotFound):
		isEmpty, err := HasIndexOnly(s)
		if err != nil {
			return 0, err
		}
		if !isEmpty {
			return 0, &ring.IdentityError{What: "a standalone", Have: "node",
				Want: "node " + string(self)}
		}
		return 0, put(s, IdentityKey, []byte(self))
	case err != nil:
		return 0, err
	case string(have) != string(self):
		return 0, &ring.IdentityError{What: "node", Have: string(have), Want: string(self)}
	}

	text, err := s.Get(nil, IncarnationKey)
	if errors.Is(err, lsm.ErrNotFound) {
		return 0, nil
	}
	if err != nil {
		return 0, err
	}
	if len(text) != 4 {
		return 0, fmt.Errorf("the stored incarnation number has an invalid length of %d bytes",
			len(text))
	}
	return binary.BigEndian.Uint32(text), nil
}

// HasIndexOnly reports whether the store contains only what deleted values of a standalone node
// leave behind: expiry index entries, which a cluster member removes when they are due, and
// RoundKey.
func HasIndexOnly(s Store) (bool, error) {
	it := s.Iter(nil, nil)
	for it.Next() {
		if bytes.Equal(it.Key(), RoundKey) {
			continue
		}
		if it.Key()[0] != ExpiryPrefix || !IsExpiryEntry(it.Key(), it.Value()) {
			return false, it.Close()
		}
	}
	return true, it.Close()
}

// ClaimPlacement verifies that the store was written under placement p. Under another placement
// some keys would have other owners, which would report them as missing. A store without a recorded
// placement accepts p. The caller must sync the store.
func ClaimPlacement(s Store, p *ring.Placement) error {
	digest := binary.BigEndian.AppendUint64(nil, p.Digest())
	have, err := s.Get(nil, PlacementKey)
	switch {
	case errors.Is(err, lsm.ErrNotFound):
		return put(s, PlacementKey, append(digest, p.String()...))
	case err != nil:
		return err
	case !bytes.HasPrefix(have, digest):
		return &ring.IdentityError{What: "the cluster of", Have: string(have[min(8, len(have)):]),
			Want: "the cluster of " + p.String()}
	}
	return nil
}

// noPlacement is a digest that matches no member list.
var noPlacement = make([]byte, 8)

// InvalidatePlacement replaces the digest under PlacementKey with one that never matches. That
// is needed once the members have changed. A store that then loses its topology, as in a salvage,
// would otherwise start from the original member list, and assume the original owners of each
// partition. The call is idempotent.
func InvalidatePlacement(s Store, p *ring.Placement) error {
	have, err := s.Get(nil, PlacementKey)
	if err != nil && !errors.Is(err, lsm.ErrNotFound) {
		return err
	}
	if err == nil && bytes.HasPrefix(have, noPlacement) {
		return nil
	}

	text := "members that a later version has changed, to " + p.String()
	return put(s, PlacementKey, append(slices.Clone(noPlacement), text...))
}
