package twophase

import (
	"encoding/binary"
	"slices"

	"kvd/replication/ring"
	"kvd/replication/wire"
)

// Plan is a transaction, divided by partition.
type Plan struct {
	whole  *wire.Txn
	home   share
	others []share
	parts  []ring.Partition // of others
	// contended is the index of the share that has ended the last try with a conflict, or -1.
	contended int
}

// share is the part of a transaction in one partition.
type share struct {
	wire.Txn
	checks, reads, writes []int32 // the index of each in the whole transaction
}

// NewPlan divides t, which must be valid.
func NewPlan(t *wire.Txn, home ring.Partition) *Plan {
	p := &Plan{whole: t, contended: -1}
	empty := share{Txn: wire.Txn{Hold: t.Hold, IsOptimistic: t.IsOptimistic}}
	p.home = empty
	var numbers [ring.Partitions]uint16 // in p.others, from 1
	shareOf := func(key []byte) *share {
		part := ring.PartitionOf(key)
		if part == home {
			return &p.home
		}
		if numbers[part] == 0 {
			p.others = append(p.others, empty)
			p.parts = append(p.parts, part)
			numbers[part] = uint16(len(p.others))
		}
		return &p.others[numbers[part]-1]
	}

	for i, c := range t.Checks {
		s := shareOf(c.Key)
		s.Checks, s.checks = append(s.Checks, c), append(s.checks, int32(i))
	}
	for i, key := range t.Reads {
		s := shareOf(key)
		s.Reads, s.reads = append(s.Reads, key), append(s.reads, int32(i))
	}
	for i, w := range t.Writes {
		s := shareOf(w.Key)
		if w.HidesExpiry && s != &p.home { // that leader applies the default TTL of a cache itself
			w.TTL = 0
		}
		if s != &p.home { // see withVersions
			w.Slot = 0
		}
		s.Writes, s.writes = append(s.Writes, w), append(s.writes, int32(i))
	}
	return p
}

// Home returns the share of the home. The caller must not modify it.
func (p *Plan) Home() *wire.Txn { return &p.home.Txn }

// Participants returns the partitions other than the home. The caller must not modify them.
func (p *Plan) Participants() []ring.Partition { return p.parts }

// addResult copies the result of a share into that of the whole transaction. It reports whether the
// result matches the share.
func (s *share) addResult(whole, own *wire.TxnResult) bool {
	if len(own.Reads) != len(s.reads) || len(own.Writes) != len(s.writes) {
		return false
	}
	s.addReads(whole, own)
	for j, i := range s.writes {
		whole.Writes[i] = own.Writes[j]
	}
	return true
}

func (s *share) addReads(whole, own *wire.TxnResult) {
	for j, i := range s.reads {
		whole.Reads[i] = own.Reads[j]
	}
}

// withVersions returns the writes of the home, with the slots of wire.Txn.RecordsVersions filled
// from the results of all writes. Those of the home are not known yet, and get 0. It also
// records the sums of the other partitions.
func (p *Plan) withVersions(results []wire.KeyState) []wire.TxnWrite {
	writes := slices.Clone(p.home.Writes)
	last := &writes[len(writes)-1]
	results = results[:len(results)-1]
	last.Value = slices.Clip(last.Value[:len(last.Value)-wire.VersionSlotBytes*len(results)])
	for i := range results {
		last.Value = binary.LittleEndian.AppendUint64(last.Value, results[i].Revision)
	}
	for _, s := range p.others {
		for _, i := range s.writes {
			if slot := p.whole.Writes[i].Slot; slot > 0 {
				wire.RecordSum(last.Value[slot:], &results[i])
			}
		}
	}
	return writes
}
