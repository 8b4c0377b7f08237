package cluster

import (
	"math/rand/v2"
	"time"

	"kvd/lsm"
	"kvd/replication/internal/cas"
	"kvd/replication/internal/member/env"
)

// diskOrigin is what a member knows at its start about the copy from which its disk was made. A
// copy has forgotten the versions and the dots that were assigned after it was taken, and must not
// assign them again.
type diskOrigin struct {
	lsm.Origin
	isFirstStart bool // the store has been used before, but not in this directory
	now          time.Time
	random       uint64
}

// loadDiskOrigin must precede the assignment of the disk number.
func loadDiskOrigin(db *lsm.DB, lastIncarnation uint32) (d diskOrigin, err error) {
	hasNumber, err := db.Hooks().HasDiskNumber()
	if err != nil {
		return d, err
	}
	d = diskOrigin{isFirstStart: lastIncarnation > 0 && !hasNumber, now: time.Now(),
		random: rand.Uint64()}
	d.Origin, err = db.Hooks().Origin()
	return d, err
}

// roundAfter returns the last Paxos round that counts as used if the copy has promised round.
func (d *diskOrigin) roundAfter(round uint64) uint64 {
	return cas.RoundAfterRestore(round, d.Taken, d.now, d.random)
}

const (
	// incarnationLead is how far quick restarts may have taken the incarnation ahead of the clock.
	incarnationLead    = 64
	randomIncarnations = 1 << 16
)

// incarnationMillis returns the time from which the node derives its incarnation. If a copy
// repeated one, a causal context from before the restore would cover its writes, and they would
// vanish. The clock normally prevents that. If it is behind, every copy would take the successor of
// last, so the choice is then random.
func (d *diskOrigin) incarnationMillis(last uint32) int64 {
	used := max(int64(last), d.Taken.Unix())
	switch {
	case !d.isFirstStart:
		return d.now.UnixMilli()
	case d.now.Unix() > used:
		return 1000 * (d.now.Unix() + incarnationLead)
	}
	return 1000 * (used + incarnationLead + int64(d.random%randomIncarnations))
}

// backup returns the backup from which the disk was restored, if any.
func (d *diskOrigin) backup() env.Backup {
	if d.Parts == 0 {
		return env.Backup{}
	}
	return env.Backup{Moment: d.Taken.Unix(), Parts: uint8(min(d.Parts, 255))}
}
