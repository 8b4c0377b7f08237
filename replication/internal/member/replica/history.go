package replica

import (
	"encoding/binary"
	"errors"
	"slices"

	"kvd/lsm"
	"kvd/replication/ring"
)

// A snapshot of a volume has the number of its disk, so a disk that is reverted to one looks like a
// disk that has been switched off since. Only another node can tell them apart, by remembering
// something that the disk has stored later. Each disk therefore has a history, which works like the
// journal of the change feed with the peers as its watchers; see journaljumps.go. Its position
// jumps with each start of the node, and increases while the node writes. Package topology
// exchanges the positions.
//
// These records exist only at the newest feature level. Numbers are big endian:
//
//	'm' 'h'   position u64 | ( from u64 | to u64 )*       the history and its jumps
//	'm' 'm'   ( node u32 | disk u64 | position u64 )*     the positions of other nodes
//	'm' 'x'   00, or 01 | ( partition u16 )*              a Revert, with its kept partitions
var (
	historyKey   = []byte{MetaPrefix, 'h'}
	sightingsKey = []byte{MetaPrefix, 'm'}
	revertKey    = []byte{MetaPrefix, 'x'}
)

const (
	maxHistoryJumps = 256
	sightingBytes   = 4 + 8 + 8
)

// History is the set of positions that a disk has stored.
type History struct {
	Position uint64 // the latest one; 0 if there is none
	jumps    jumps
}

// Has reports whether the disk has stored a position, or has forgotten the start to which it
// belongs.
func (h History) Has(position uint64) bool {
	return position <= h.Position && !h.jumps.contain(position)
}

// JumpTo returns the history of a start that begins at base. At the limit it forgets the oldest
// jump, because a false report of a revert would discard the data of a healthy disk.
func (h History) JumpTo(base uint64) History {
	base = max(base, h.Position+1)
	kept := h.jumps[max(len(h.jumps)-(maxHistoryJumps-1), 0):]
	return History{Position: base, jumps: kept.with(jump{h.Position, base})}
}

// StoreHistory returns the synced job that stores h.
func StoreHistory(h History, done func(error)) *Work {
	value := append(binary.BigEndian.AppendUint64(nil, h.Position), h.jumps.encode()...)
	return storeRecord(historyKey, value, done)
}

// Sighting is a position that a disk of another node has stored.
type Sighting struct {
	Node           uint32 // see ring.NodeID.Number
	Disk, Position uint64
}

// StoreSightings returns the synced job that replaces the stored sightings.
func StoreSightings(all []Sighting, done func(error)) *Work {
	var value []byte
	for _, s := range all {
		value = binary.BigEndian.AppendUint32(value, s.Node)
		value = binary.BigEndian.AppendUint64(value, s.Disk)
		value = binary.BigEndian.AppendUint64(value, s.Position)
	}
	return storeRecord(sightingsKey, value, done)
}

// Revert records that a disk has been found to be reverted.
type Revert struct {
	IsFound bool
	// IsDecided is set once Kept is known. The next start then calls RenewReverted.
	IsDecided bool
	Kept      []ring.Partition
}

// StoreRevert returns the synced job that stores r.
func StoreRevert(r Revert, done func(error)) *Work {
	value := []byte{0}
	if r.IsDecided {
		value[0] = 1
		for _, part := range r.Kept {
			value = binary.BigEndian.AppendUint16(value, uint16(part))
		}
	}
	return storeRecord(revertKey, value, done)
}

func storeRecord(key, value []byte, done func(error)) *Work {
	return NewSyncedJob(JobStoreHistory, func(s Store) error { return put(s, key, value) }, done)
}

// Past is what earlier starts have stored in the records of this file.
type Past struct {
	History   History
	Sightings []Sighting
	Revert    Revert
}

// Past returns the records as they were when the replica was opened.
func (r *Replica) Past() Past { return r.past }

func (p *Past) load(s Store) error {
	var records [3][]byte
	for i, key := range [][]byte{historyKey, sightingsKey, revertKey} {
		value, err := s.Get(nil, key)
		if err != nil && !errors.Is(err, lsm.ErrNotFound) {
			return err
		}
		records[i] = value
	}
	*p = decodePast(records[0], records[1], records[2])
	return nil
}

// decodePast ignores the incomplete end of a record.
func decodePast(history, sightings, revert []byte) (p Past) {
	if len(history) >= 8 {
		p.History = History{binary.BigEndian.Uint64(history), decodeJumps(history[8:])}
	}
	for b := sightings; len(b) >= sightingBytes; b = b[sightingBytes:] {
		p.Sightings = append(p.Sightings, Sighting{binary.BigEndian.Uint32(b),
			binary.BigEndian.Uint64(b[4:]), binary.BigEndian.Uint64(b[12:])})
	}
	p.Revert = Revert{IsFound: len(revert) > 0, IsDecided: len(revert) > 0 && revert[0] == 1}
	if p.Revert.IsDecided {
		for b := revert[1:]; len(b) >= 2; b = b[2:] {
			p.Revert.Kept = append(p.Revert.Kept, DecodePartition(b))
		}
	}
	return p
}

// RenewReverted turns a disk with a decided Revert into one that has started empty, and does
// nothing to any other. It must be called before BeginIncarnation. renumber must durably give the
// disk a new ID, to which none of its votes and promises belong.
//
// The node keeps its topology, its users and what it knows of its peers. The record of the revert
// is deleted last, so a start that is interrupted is completed by the next.
func RenewReverted(s Store, renumber func() error) error {
	var p Past
	if err := p.load(s); err != nil || !p.Revert.IsDecided {
		return err
	}
	// The reserve belongs to the present disk ID.
	if err := recoverReserved(s); err != nil {
		return err
	}
	if err := renumber(); err != nil {
		return err
	}

	var b lsm.Batch
	discardPartitions(&b, p.Revert.Kept)
	for _, prefix := range [][]byte{{RecordHintPrefix}, {JournalPrefix}, {TreePrefix},
		droppedPrefix} {
		b.DeleteRange(prefix, PrefixEnd(prefix))
	}
	for _, key := range [][]byte{TreeStateKey, JournalKey, JournalJumpsKey, VoteKey, shutdownKey,
		historyKey, revertKey} {
		b.Delete(key)
	}
	b.Put(freshKey, nil)
	b.Put(catchingUpKey, nil)
	return ApplySynced(s, &b)
}

// discardPartitions adds to b the deletion of all partitions except the kept ones.
func discardPartitions(b *lsm.Batch, kept []ring.Partition) {
	// Entries of the expiry index and hints only name keys. If those of the kept partitions are
	// needed, the others are removed when they are due and their keys are found missing.
	if len(kept) == 0 {
		b.DeleteRange([]byte{ExpiryPrefix}, []byte{ExpiryPrefix + 1})
		b.DeleteRange([]byte{HintPrefix}, []byte{HintPrefix + 1})
	}

	from := ring.Partition(0)
	for _, to := range append(slices.Sorted(slices.Values(kept)), ring.Partitions) {
		if from < to {
			b.DeleteRange(DataKey(from, nil), DataKey(to, nil))
			b.DeleteRange(TombstoneKey(from, nil), TombstoneKey(to, nil))
			b.DeleteRange(PromiseKey(from), PromiseKey(to))
			b.DeleteRange(floorKey(from), floorKey(to))
		}
		from = to + 1
	}
}
