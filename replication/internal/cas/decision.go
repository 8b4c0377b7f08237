package cas

import (
	"fmt"
	"slices"

	"kvd/replication/wire"
)

// This file is the side of the home in a two-phase commit; see package twophase.
//
// The leader of the home coordinates. It opens a decision before the first Prepare, and only an
// open decision can commit. Decisions are in memory, and end with the round. A leader that has
// neither a decision nor a mark for a transaction therefore knows, once it has confirmed its round,
// that the transaction will never commit, or that none of its intents is left.

// decision is a transaction that this leader coordinates.
type decision struct {
	Mark
	state decisionState
}

type decisionState uint8

const (
	isOpen     decisionState = iota // the other partitions are being prepared
	isProposed                      // the outstanding commit record has the mark
	isDoubtful                      // that record has failed, but a later leader may find it
	isMarked                        // the transaction has committed
)

// decisionTable has the decisions of a round.
type decisionTable struct {
	all       []*decision
	bytes     int  // bounds the size of their marks
	hasDoubts bool // one is doubtful, until another commit record is chosen
}

// maxMarkBytes limits the marks that each commit record repeats. They remain while a participant
// has no quorum.
const maxMarkBytes = 256 << 10

var errTooManyMarks = fmt.Errorf("%w: too many transactions of the partition are in progress",
	wire.ErrOverloaded)

func (m *Mark) size() int { return 10 + 2*len(m.Parts) }

func (t *decisionTable) find(id uint64) *decision {
	if i := slices.IndexFunc(t.all, func(d *decision) bool { return d.ID == id }); i >= 0 {
		return t.all[i]
	}
	return nil
}

func (t *decisionTable) add(m Mark, state decisionState) {
	t.all = append(t.all, &decision{m, state})
	t.bytes += m.size()
}

// remove removes the decisions that match, and reports whether there was one.
func (t *decisionTable) remove(matches func(*decision) bool) bool {
	n := len(t.all)
	t.all = slices.DeleteFunc(t.all, func(d *decision) bool {
		if !matches(d) {
			return false
		}
		t.bytes -= d.size()
		return true
	})
	return len(t.all) < n
}

func (t *decisionTable) isOpen(id uint64) bool {
	d := t.find(id)
	return d != nil && d.state == isOpen
}

func (t *decisionTable) propose(id uint64) { t.find(id).state = isProposed }

// marks returns the marks for the next commit record.
func (t *decisionTable) marks() (marks []*Mark) {
	for _, d := range t.all {
		if d.state == isProposed || d.state == isMarked {
			marks = append(marks, &d.Mark)
		}
	}
	return marks
}

// chosen is called when a commit record has been chosen. It appends the new marks to dst.
func (t *decisionTable) chosen(dst []Mark) []Mark {
	for _, d := range t.all {
		if d.state == isProposed {
			d.state = isMarked
			dst = append(dst, d.Mark)
		}
	}
	if t.hasDoubts {
		t.hasDoubts = false
		t.remove(func(d *decision) bool { return d.state == isDoubtful })
	}
	return dst
}

// failed is called when a commit record has found no quorum.
func (t *decisionTable) failed() {
	for _, d := range t.all {
		if d.state == isProposed {
			d.state = isDoubtful
			t.hasDoubts = true
		}
	}
}

func (t *decisionTable) recover(marks []Mark) {
	for _, m := range marks {
		t.add(m, isMarked)
	}
}

// IsServing reports whether this node leads, and has recovered the commit record.
func (l *Leader) IsServing() bool { return l.IsLeading && !l.commits.isRecovering }

// Open begins a transaction across partitions, whose Decide leaves the mark m. The leader must be
// serving. The caller must call Abandon when it has no further request for the transaction.
func (l *Leader) Open(m Mark) error {
	t := &l.commits.decisions
	if t.bytes+m.size() > maxMarkBytes {
		return errTooManyMarks
	}
	t.add(m, isOpen)
	return nil
}

// IsOpen reports whether a transaction can still be decided.
func (l *Leader) IsOpen(id uint64) bool { return l.commits.decisions.isOpen(id) }

// Abandon aborts a transaction, unless its mark has been proposed.
func (l *Leader) Abandon(id uint64) {
	l.commits.decisions.remove(func(d *decision) bool { return d.ID == id && d.state == isOpen })
}

// Forget omits a mark from later commit records. All its partitions must have completed a Commit.
func (l *Leader) Forget(id uint64) {
	c := &l.commits
	if c.decisions.remove(func(d *decision) bool { return d.ID == id && d.state == isMarked }) {
		c.isOutdated = true
	}
}

// serveSettle tells a participant the outcome of a transaction.
func (c *committer) serveSettle(l *Leader, r *Request) {
	switch d := c.decisions.find(r.Txn.Step.ID); {
	case d == nil:
		r.Err = wire.ErrAborted
	case d.state != isMarked:
		r.Err = wire.ErrLocked
	}
	l.completeAfterConfirm("", r) // a later leader may have opened it
}
