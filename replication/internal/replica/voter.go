package replica

import (
	"encoding/binary"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"

	"kvd/lsm"
	"kvd/replication/register"
)

// Ballot is what a voter is asked, and what it answers.
type Ballot struct {
	Voter       register.Voter
	Generation  uint64 // each has a register of its own
	Request     register.Message
	Response    register.Message
	HasResponse bool // there is an answer
}

// NeedsSync reports whether the answer has to be durable before it goes out.
func (b *Ballot) NeedsSync() bool {
	return b.Response.Kind == register.Promised || b.Response.Kind == register.Accepted
}

var (
	VoteKey     = []byte{MetaPrefix, 'r'}
	TopologyKey = []byte{MetaPrefix, 'v'}
)

// voterState is the part of a Replica that is about the register. mu is held for reads and writes
// of the store, never for a sync.
type voterState struct {
	mu            sync.Mutex
	version       uint64        // of the last value that was chosen and is stored
	generation    uint64        // of that
	recoveryFence atomic.Uint64 // the core's: see lines

	reserved uint64 // turn of the last value that was written to the reserve
}

// vote answers a ballot. What it promises has to be durable before the answer goes out, also when
// it was promised before: that may not be durable yet.
func (r *Replica) vote(w *Work) (sync bool, err error) {
	r.voting.mu.Lock()
	defer r.voting.mu.Unlock()
	b := w.Ballot
	if b.Generation != r.voting.generation {
		return false, nil
	}
	record, err := LoadVotes(r.store, b.Voter.Disk)
	if err != nil {
		return false, err
	}
	record, b.Response, b.HasResponse = record.Vote(b.Voter, &b.Request)
	if !b.HasResponse || !b.NeedsSync() {
		return false, nil
	}
	return true, SaveVotes(r.store, b.Voter.Disk, &record)
}

// LoadVotes returns what the voter of this disk has promised and accepted. The record of another
// disk, which came with a copy of it, is none: that one may have promised more since.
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

const DiskIDBytes = 8

func SaveVotes(s Store, disk uint64, r *register.Record) error {
	var b lsm.Batch
	b.Put(VoteKey, r.AppendTo(binary.BigEndian.AppendUint64(nil, disk)))
	return s.Apply(&b)
}

// storeBootstrapValue puts the first value into the record of a voter that has none.
func (r *Replica) storeBootstrapValue(w *Work) error {
	r.voting.mu.Lock()
	defer r.voting.mu.Unlock()
	if w.Ballot.Generation != r.voting.generation {
		return ErrStale
	}
	disk := w.Ballot.Voter.Disk
	record, err := LoadVotes(r.store, disk)
	if err == nil && len(record.Value.Voters) == 0 {
		record.Value = *w.Known
	}
	if err == nil {
		err = SaveVotes(r.store, disk, &record)
	}
	return err
}

var recoveryFenceKey = []byte{MetaPrefix, 'g'}

// storeRecoveryFence stores the present pledge. Of two that come in disorder both store the last
// one.
func (r *Replica) storeRecoveryFence(w *Work) error {
	r.voting.mu.Lock()
	defer r.voting.mu.Unlock()
	w.Result.Digest = r.voting.recoveryFence.Load()
	var b lsm.Batch
	if w.Result.Digest == 0 {
		b.Delete(recoveryFenceKey)
	} else {
		b.Put(recoveryFenceKey, binary.BigEndian.AppendUint64(nil, w.Result.Digest))
	}
	return r.store.Apply(&b)
}

func (v *voterState) load(s Store) error {
	b, err := s.Get(nil, recoveryFenceKey)
	if errors.Is(err, lsm.ErrNotFound) {
		return nil
	}
	if err == nil && len(b) == 8 {
		v.recoveryFence.Store(binary.BigEndian.Uint64(b))
	}
	return err
}
