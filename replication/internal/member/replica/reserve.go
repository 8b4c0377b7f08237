package replica

import (
	"errors"

	"kvd/replication/internal/register"
)

// A node gives a partition away only after it has durably stored the topology in which the
// partition moves: otherwise it could accept writes for the previous owners after a restart. A node
// with a full disk, which needs the move most, cannot write to its engine. It stores the topology
// in preallocated space instead, and copies it into the engine when there is space again or at its
// next start.

// Reserve is space for one record that does not depend on free disk space: see lsm.Reserve. It is
// not the free space of the same name that disk.go describes.
type Reserve interface {
	Allocate(size int) error
	Write(record []byte) error
	Read() ([]byte, error)
}

// reserve is unexported because EngineStore is part of the public API and Reserve is not.
func (s EngineStore) reserve() Reserve { return s.DB.Hooks().Reserve() }

// reserveOf returns the reserve of s, or nil if it has none.
func reserveOf(s Store) Reserve {
	switch s := s.(type) {
	case interface{ reserve() Reserve }:
		return s.reserve()
	case interface{ Reserve() Reserve }: // a simulated disk
		return s.Reserve()
	}
	return nil
}

// reserveStep is the granularity of the reserve. A topology of a few members takes 8 to 14 KB.
const reserveStep = 32 << 10

// growReserve keeps the reserve at least twice as large as the topology, which grows during moves.
// A failure is not reported: it matters only when the reserve is written, which then fails.
func growReserve(s Store, topologyBytes int) {
	if r := reserveOf(s); r != nil {
		_ = r.Allocate((2*topologyBytes/reserveStep + 1) * reserveStep)
	}
}

var errNoReserve = errors.New("the topology cannot be stored in the reserved disk space")

// ReserveTopology returns the job that stores a topology in the reserve after the engine has failed
// to store it. That attempt has already raised the fences, which reject Work for the previous
// owners; see topology.go. A forced recovery starts a new generation of the topology. Such a
// topology is never stored here, because the votes of the previous generation must be deleted
// atomically with it.
func ReserveTopology(a *TopologyUpdate, done func(error)) *Work {
	run := func(r *Replica, _ *Work) error { return r.voter.reserveTopology(a) }
	return newJob(JobApplyTopology, run, done)
}

func (v *voter) reserveTopology(a *TopologyUpdate) error {
	v.mu.Lock()
	defer v.mu.Unlock()
	reserve := reserveOf(v.store)
	if reserve == nil || a.Generation != v.generation {
		return errNoReserve
	}
	if a.Version <= v.reserved { // the reserve already has this topology or a later one
		return nil
	}
	err := reserve.Write(a.Value)
	if err == nil {
		v.reserved = a.Version
	}
	return err
}

// LoadReserved returns the topology in the reserve if it is later than the one in the engine, which
// may be nil. Otherwise it returns nil.
func LoadReserved(s Store, inEngine []byte) ([]byte, error) {
	r := reserveOf(s)
	if r == nil {
		return nil, nil
	}

	b, err := r.Read()
	if err != nil || b == nil || inEngine == nil {
		return b, err
	}

	reserved, err := register.DecodeValue(b)
	if err != nil {
		return nil, err
	}

	stored, err := register.DecodeValue(inEngine)
	if err != nil || reserved.Version <= stored.Version {
		return nil, err
	}
	return b, nil
}

// recoverReserved runs at the start of a node. It moves a later topology from the reserve into the
// engine, and allocates the reserve. The stored Merkle trees are rebuilt after such a move, because
// the node could not record which of them that topology invalidates: see unpersistUnindexed.
func recoverReserved(s Store) error {
	inEngine, err := LoadTopology(s)
	if err != nil {
		return err
	}

	later, err := LoadReserved(s, inEngine)
	if err != nil {
		return err
	}

	growReserve(s, max(len(inEngine), len(later)))
	if later == nil {
		return nil
	}
	if err := remove(s, TreeStateKey); err != nil {
		return err
	}
	// If the generation has changed, SaveTopology also deletes the votes of the previous one.
	return SaveTopology(s, later, generationOf(later) != generationOf(inEngine))
}

// generationOf returns the generation of an encoded register value, or 0 if it holds no topology.
func generationOf(value []byte) uint64 {
	v, err := register.DecodeValue(value)
	if err != nil {
		return 0
	}
	t, err := DecodeTopology(v)
	if err != nil {
		return 0
	}
	return t.Generation
}
