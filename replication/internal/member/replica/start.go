package replica

import (
	"time"

	"kvd/lsm"
	"kvd/replication/internal/cas"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// StartOptions describes a store that a member has claimed.
type StartOptions struct {
	Self            ring.NodeID
	Placement       *ring.Placement
	Policy          func(key []byte) version.Policy
	LastIncarnation uint32
	Database, Disk  uint64 // their IDs
	Origin          DiskOrigin
}

// Start begins a new incarnation on s, which keeps the IDs of the member's writes unique (see
// incarnation.go), and opens its replica.
func Start(s Store, o StartOptions) (*Replica, Startup, error) {
	start, err := BeginIncarnation(s, o.LastIncarnation, o.Database, o.incarnationMillis())
	if err != nil {
		return nil, start, err
	}

	start.IsCopied, err = isCopiedWhileCatchingUp(s, start, o.Disk)
	if err != nil {
		return nil, start, err
	}

	r, err := Open(o.Self, s, o.Placement, start.Incarnation, o.Policy)
	if err != nil {
		return nil, start, err
	}

	if err := r.SkipRounds(o.Disk, o.Origin.IsFirstStart, o.Origin.roundAfter); err != nil {
		return nil, start, err
	}
	r.RestoreTrees(&start)
	r.RestoreActors(&start, o.Disk)
	return r, start, nil
}

// incarnationMillis returns the time from which the node derives its incarnation. An empty disk may
// replace a copy, whose incarnation was ahead of the clock, and which the peers that respond may
// never have met. It therefore takes the same lead.
func (o *StartOptions) incarnationMillis() int64 {
	m, _ := o.Placement.Member(o.Self)
	isReplacement := m.IsCatchingUp || (m.Disk != 0 && m.Disk != o.Disk)
	if o.LastIncarnation == 0 && isReplacement {
		return o.Origin.Now.UnixMilli() + 1000*IncarnationLead
	}
	return o.Origin.incarnationMillis(o.LastIncarnation)
}

// DiskOrigin is what a member knows at its start about the copy from which its disk was made. A
// copy has forgotten the versions and the dots that were assigned after it was taken, and must not
// assign them again.
type DiskOrigin struct {
	lsm.Origin
	IsFirstStart bool // the store has been used before, but not in this directory
	Now          time.Time
	Random       uint64
}

// roundAfter returns the last Paxos round that counts as used if the copy has promised round.
func (d *DiskOrigin) roundAfter(round uint64) uint64 {
	return cas.RoundAfterRestore(round, d.Taken, d.Now, d.Random)
}

const (
	// IncarnationLead is how far quick restarts may have taken the incarnation ahead of the clock.
	IncarnationLead    = 64
	randomIncarnations = 1 << 16
)

// incarnationMillis moves the time ahead at the first start of a copy. If that repeated an
// incarnation, a causal context from before the restore would cover its writes, and they would
// vanish. The clock normally prevents that. If it is behind, every copy would take the successor of
// last, so the choice is then random.
func (d *DiskOrigin) incarnationMillis(last uint32) int64 {
	used := max(int64(last), d.Taken.Unix())
	switch {
	case !d.IsFirstStart:
		return d.Now.UnixMilli()
	case d.Now.Unix() > used:
		return 1000 * (d.Now.Unix() + IncarnationLead)
	}
	return 1000 * (used + IncarnationLead + int64(d.Random%randomIncarnations))
}
