package cas

import (
	"slices"

	"kvd/replication/internal/invariants"
	"kvd/replication/ring"
)

// confirmBatch holds requests that change nothing, such as reads and writes whose condition is not
// met. The leader has evaluated them against records that it knows, but a later leader may have
// replaced those records. The results are therefore valid only if a quorum confirms afterwards that
// it has promised no later round. etcd calls this check ReadIndex.
//
// One Confirm is outstanding at a time. It proves nothing for a request that was evaluated after it
// was sent, so such requests wait together for the next Confirm.
type confirmBatch struct {
	id                 uint64 // ID of the outstanding Confirm; 0 if there is none
	justSent           bool   // sent since the last Leader.Resend, so not yet due for a resend
	isHedged           bool   // Leader.Hedge has sent it to the remaining acceptors
	responded          []ring.NodeID
	sent, next         []*Request // requests of the outstanding and of the next Confirm
	sentKeys, nextKeys []string   // the key of each of those requests, for Leader.requeue
}

// completeAfterConfirm completes r once a quorum has confirmed that the round is still current.
// This proves that no later leader had completed a write when r was evaluated, so the result is not
// stale. name is the key of r, and is unused for a transaction on several keys.
func (l *Leader) completeAfterConfirm(name string, r *Request) {
	if invariants.Enabled {
		defer l.confirms.assertAwaits(r, l.lastID)
	}

	c := &l.confirms
	c.next = append(c.next, r)
	c.nextKeys = append(c.nextKeys, name)
	l.sendConfirm()
}

// sendConfirm sends a Confirm for the waiting requests, unless one is outstanding.
func (l *Leader) sendConfirm() {
	c := &l.confirms
	if c.id != 0 || len(c.next) == 0 {
		return
	}

	l.lastID++
	c.id = l.lastID
	c.justSent = true
	c.isHedged = false
	c.responded = c.responded[:0]

	// The lists of sent requests are empty. Swapping reuses their memory for the next Confirm.
	c.sent, c.next = c.next, c.sent
	c.sentKeys, c.nextKeys = c.nextKeys, c.sentKeys
	l.send(Send{Message: Message{Kind: Confirm, ID: c.id}, NeedsHedge: true})
}

func (l *Leader) resendConfirm() {
	l.send(Send{Message: Message{Kind: Confirm, ID: l.confirms.id}, Except: l.confirms.responded})
}

// handleConfirmed counts a response to a Confirm. A quorum completes the requests of that Confirm.
func (l *Leader) handleConfirmed(from ring.NodeID, m *Message) {
	c := &l.confirms
	if m.ID != c.id || c.id == 0 {
		return
	}
	c.responded = appendUnique(c.responded, from)
	if !l.IsQuorum(c.responded) {
		return
	}

	l.Done = append(l.Done, c.sent...)
	c.id = 0
	c.justSent = false
	c.sent = emptied(c.sent)
	c.sentKeys = emptied(c.sentKeys)
	l.sendConfirm()
}

// requeue queues the requests of c again, because their round has ended before it was confirmed.
// Their results may be stale, so the next round evaluates them again.
func (l *Leader) requeue(c *confirmBatch) {
	requests := slices.Concat(c.sent, c.next)
	for i, name := range slices.Concat(c.sentKeys, c.nextKeys) {
		r := requests[i]
		if r.spansKeys {
			l.commits.arrivals = append(l.commits.arrivals, r)
			continue
		}
		k := l.activate([]byte(name))
		k.queue = append(k.queue, r)
	}
}
