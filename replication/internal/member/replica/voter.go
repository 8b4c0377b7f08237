package replica

import (
	"encoding/binary"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"

	"kvd/lsm"
	"kvd/replication/internal/register"
)

// The topology of a cluster is the value of a Paxos register, whose acceptors are called voters;
// see package register. This file stores the node's promises and accepted values as such a voter.
// It is separate from acceptor.go, which serves linearizable keys.
//
// If a majority of the voters is lost, an operator can force a recovery. That starts a new
// generation of the topology, with a new register, and the votes of the previous generation are
// deleted. While a recovery is in progress, the recovery fence is the lowest generation that the
// node may accept.

// Ballot is a request to this node as a voter of the topology register, and its response.
type Ballot struct {
	Voter       register.Voter
	Generation  uint64 // each generation has its own register
	Request     register.Message
	Response    register.Message
	HasResponse bool
}

// needsSync reports whether the vote must be durable before the response is sent.
func (b *Ballot) needsSync() bool {
	return b.Response.Kind == register.Promised || b.Response.Kind == register.Accepted
}

var (
	VoteKey     = []byte{MetaPrefix, 'r'} // the disk ID, then a register.Record
	TopologyKey = []byte{MetaPrefix, 'v'} // the latest chosen register.Value
)

// voter stores the node's votes in the topology register, and the latest chosen topology. mu is
// held across reads and writes of the store, but never across a sync of it, and never together with
// partition.mu.
type voter struct {
	store Store

	mu            sync.Mutex
	version       uint64        // of the stored topology
	generation    uint64        // of the stored topology
	recoveryFence atomic.Uint64 // see Replica.RecoveryFence

	reserved uint64 // version of the topology last saved in the space for a full disk (reserve.go)
}

// Vote returns the job that sets the response of a ballot. A promise must be durable before the
// response is sent. That includes a repeated promise, because the first one may not have been
// synced yet.
func Vote(b *Ballot, done func(error)) *Work {
	return newJob(JobVote, func(r *Replica, w *Work) error {
		needsSync, err := r.voter.vote(b)
		if needsSync {
			w.Durability = lsm.Sync
		}
		return err
	}, done)
}

func (v *voter) vote(b *Ballot) (sync bool, err error) {
	v.mu.Lock()
	defer v.mu.Unlock()
	// The stored votes belong to the register of one generation. A ballot for another register must
	// neither see nor change them, so it gets no response.
	if b.Generation != v.generation {
		return false, nil
	}
	record, err := LoadVotes(v.store, b.Voter.Disk)
	if err != nil {
		return false, err
	}
	record, b.Response, b.HasResponse = record.Vote(b.Voter, &b.Request)
	// Only a promise or an acceptance has to be stored.
	if !b.HasResponse || !b.needsSync() {
		return false, nil
	}
	err = SaveVotes(v.store, b.Voter.Disk, &record)
	return err == nil, err
}

// LoadVotes returns what the voter with this disk ID has promised and accepted. It ignores a record
// that was copied from another disk, because that voter may have made further promises since.
func LoadVotes(s Store, disk uint64) (r register.Record, err error) {
	b, err := s.Get(nil, VoteKey)
	switch {
	case errors.Is(err, lsm.ErrNotFound):
		return r, nil
	case err != nil:
		return r, err
	case len(b) < DiskIDBytes:
		return r, fmt.Errorf("the stored voter record is too short (%d bytes)", len(b))
	case binary.BigEndian.Uint64(b) != disk:
		return r, nil
	}
	return register.DecodeRecord(b[DiskIDBytes:])
}

// DiskIDBytes is the size of the disk ID at the start of a stored vote or promise.
const DiskIDBytes = 8

// SaveVotes stores the record of the voter with this disk ID. It does not sync.
func SaveVotes(s Store, disk uint64, r *register.Record) error {
	return put(s, VoteKey, r.AppendTo(binary.BigEndian.AppendUint64(nil, disk)))
}

// StoreBootstrapValue returns the synced job that stores the first topology of a new cluster in the
// record of the voter with this disk ID, unless it has a value already.
func StoreBootstrapValue(disk, generation uint64, first register.Value, done func(error)) *Work {
	return newJob(JobStoreBootstrapValue, func(r *Replica, _ *Work) error {
		return r.voter.storeBootstrapValue(disk, generation, first)
	}, done).synced()
}

func (v *voter) storeBootstrapValue(disk, generation uint64, first register.Value) error {
	v.mu.Lock()
	defer v.mu.Unlock()
	if generation != v.generation {
		return ErrStale
	}
	record, err := LoadVotes(v.store, disk)
	if err != nil {
		return err
	}
	if len(record.Value.Voters) == 0 {
		record.Value = first
	}
	return SaveVotes(v.store, disk, &record)
}

var recoveryFenceKey = []byte{MetaPrefix, 'g'}

// StoreRecoveryFence returns the job that persists the current recovery fence. It reads the fence
// when it runs, so two jobs that are reordered both store the latest one. Unless done is nil, the
// job is synced.
func StoreRecoveryFence(done func(stored uint64, err error)) *Work {
	var fence uint64
	w := newJob(JobStoreRecoveryFence, func(r *Replica, _ *Work) (err error) {
		fence, err = r.voter.storeRecoveryFence()
		return err
	}, nil)
	if done == nil {
		return w
	}
	w.done = func(err error) { done(fence, err) }
	return w.synced()
}

func (v *voter) storeRecoveryFence() (fence uint64, err error) {
	v.mu.Lock()
	defer v.mu.Unlock()
	fence = v.recoveryFence.Load()
	if fence == 0 {
		return 0, remove(v.store, recoveryFenceKey)
	}
	return fence, put(v.store, recoveryFenceKey, binary.BigEndian.AppendUint64(nil, fence))
}

// load loads the recovery fence.
func (v *voter) load() error {
	b, err := v.store.Get(nil, recoveryFenceKey)
	if errors.Is(err, lsm.ErrNotFound) {
		return nil
	}
	if err == nil && len(b) == 8 {
		v.recoveryFence.Store(binary.BigEndian.Uint64(b))
	}
	return err
}

// storeTopology stores a topology, unless a later one is already stored. It does not sync.
func (v *voter) storeTopology(a *TopologyUpdate) error {
	v.mu.Lock()
	defer v.mu.Unlock()
	if a.Version <= v.version {
		return nil
	}
	err := SaveTopology(v.store, a.Value, a.Generation != v.generation)
	// After the first epoch, the owners may differ from those that follow from a member list.
	if err == nil && a.Epoch > 1 {
		err = InvalidatePlacement(v.store, a.Placement)
	}
	if err == nil {
		v.version = a.Version
		v.generation = a.Generation
		growReserve(v.store, len(a.Value)) // so that the topology still fits when the disk is full
	}
	return err
}
