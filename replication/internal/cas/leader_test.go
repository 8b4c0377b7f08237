package cas

import (
	"errors"
	"testing"

	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// A write leaves no value behind if no acceptor has accepted it when its round ends, and its client
// cancels it before the next round.
func TestCancelledWriteLeavesNoValue(t *testing.T) {
	l := Leader{Proposer: 7, IsQuorum: func(ids []ring.NodeID) bool { return len(ids) > 1 }}
	owners, recs := [2]AcceptorState{{Whole: true}, {Whole: true}}, [2]Record{}
	settle := func() {
		for len(l.Sends) > 0 {
			sends := l.Sends
			l.Sends = nil
			for _, s := range sends {
				for i := range owners {
					response, next, _ := owners[i].Respond(&s.Message, recs[i])
					recs[i] = next
					l.Receive(names[i], &response, 0)
				}
			}
		}
	}
	l.Begin(0)
	l.Add(keyNames[0], &Request{IsRead: true}, 0)
	settle()
	for i := range owners {
		owners[i].promise(2, 8) // to another node
	}
	put := &Request{Write: wire.Change{Value: []byte("v")}}
	l.Add(keyNames[0], put, 0)
	settle()
	if !put.IsProposed || l.Round != 0 {
		t.Fatal("the round goes on")
	}
	put.IsCanceled = true
	l.Begin(2)
	settle()
	for i := range recs {
		if recs[i].Exists() {
			t.Errorf("owner %d has a value that nobody wrote: %+v", i, recs[i])
		}
	}
}

// A node whose acceptor has recovered may try to lead the round that the recovery closed. Delayed
// responses to the recovery are not promises to the leader. If it counted them, it would propose in
// a round that must have no proposals. Promises to an earlier incarnation do not count either.
func TestPromiseToAnotherProposerDoesNotElectLeader(t *testing.T) {
	for _, other := range []version.Actor{Closed, 8} {
		l := Leader{Proposer: 7, IsQuorum: func(ids []ring.NodeID) bool { return len(ids) > 1 }}
		l.Begin(4)
		l.Add(keyNames[0], &Request{Write: wire.Change{Value: []byte("v")}}, 0)
		l.Drained()
		promise := func(leader version.Actor) {
			for _, from := range names[:2] {
				acceptor := AcceptorState{Whole: true}
				resp, _, _ := acceptor.Respond(&Message{Kind: Promise, Round: l.Round, Leader: leader}, Record{})
				l.Receive(from, &resp, 0)
			}
		}
		if promise(other); l.IsLeading || len(l.Sends) > 0 {
			t.Errorf("after promises to %d: leading %v, sends %+v", other, l.IsLeading, l.Sends)
		}
		if promise(l.Proposer); !l.IsLeading {
			t.Error("promises to the leader were not counted")
		}
	}
}

// The responses for two keys arrive in turns. Each key must report the cause of its own failure.
func TestEachFailedKeyReportsItsOwnCause(t *testing.T) {
	l := Leader{Proposer: 7, IsQuorum: func(ids []ring.NodeID) bool { return len(ids) > 1 },
		Owners: func() []ring.NodeID { return names[:2] }}
	l.Begin(0)
	for _, from := range names[:2] {
		acceptor := AcceptorState{Whole: true}
		promised, _, _ := acceptor.Respond(&Message{Kind: Promise, Round: l.Round, Leader: l.Proposer}, Record{})
		l.Receive(from, &promised, 0)
	}
	l.Drained()
	reads := []*Request{{IsRead: true}, {IsRead: true}}
	causes := []error{errors.New("no memory"), errors.New("no disk")}
	for i, r := range reads {
		l.Add(keyNames[i], r, 0)
	}
	learns := l.Sends
	for _, from := range names[:2] {
		for i, s := range learns {
			if from == names[0] {
				l.Failure = causes[i]
			}
			l.Receive(from, &Message{Kind: s.Kind + 1, Verdict: Failed, Round: l.Round, ID: s.ID, Key: s.Key}, 0)
		}
	}
	for i, r := range reads {
		if r.Err != causes[i] {
			t.Errorf("key %d failed with %v, want %v", i, r.Err, causes[i])
		}
	}
}

// With the third acceptor down, a read needs both others. It must not wait for Resend if one of them
// has missed the promise or a purge.
func TestLaggingAcceptorIsRetriedAtOnce(t *testing.T) {
	for name, lag := range map[string]func(owners *[2]AcceptorState){
		"promise":             func(owners *[2]AcceptorState) { owners[1] = AcceptorState{Whole: true} },
		"purge of the first":  func(owners *[2]AcceptorState) { owners[0].Gen++ },
		"purge of the second": func(owners *[2]AcceptorState) { owners[1].Gen++ },
	} {
		l := Leader{Proposer: 7, IsQuorum: func(ids []ring.NodeID) bool { return len(ids) > 1 }}
		owners := [2]AcceptorState{{Whole: true}, {Whole: true}}
		l.Begin(0)
		for read, key := range [][]byte{keyNames[0], keyNames[0], keyNames[1]} { // the second needs only a Confirm
			if read > 0 {
				lag(&owners)
			}
			l.Add(key, &Request{IsRead: true}, 0)
			for n := 0; n < len(l.Sends); n++ {
				for i, s := 0, l.Sends[n]; i < len(owners); i++ {
					if s.To == "" || s.To == names[i] {
						response, _, _ := owners[i].Respond(&s.Message, Record{})
						l.Receive(names[i], &response, 0)
					}
				}
			}
			if len(l.Done) != 1 || l.Done[0].Err != nil {
				t.Errorf("after a missed %s, read %d has not succeeded", name, read)
			}
			l.Drained()
		}
	}
}

// No acceptor sends these responses, but they can be decoded.
func TestMalformedRejectionIsNoPromiseOrConfirmation(t *testing.T) {
	for _, rejection := range []Message{{Verdict: Forgotten}, {Verdict: Failed, Key: keyNames[0]}} {
		l := Leader{Proposer: 7, IsQuorum: func(ids []ring.NodeID) bool { return len(ids) > 0 }}
		respond := func(m Message) {
			request := l.Sends[len(l.Sends)-1]
			m.Kind, m.Round, m.ID, m.Leader = request.Kind+1, request.Round, request.ID, l.Proposer
			l.Receive(names[0], &m, 0)
		}

		l.Begin(0)
		if respond(rejection); l.IsLeading {
			t.Errorf("verdict %d counts as a promise", rejection.Verdict)
		}
		respond(Message{})

		// The first read caches the record, so the second needs a Confirm.
		l.Add(keyNames[0], &Request{IsRead: true}, 0)
		respond(Message{Key: keyNames[0], IsVote: true})
		l.Drained()
		l.Add(keyNames[0], &Request{IsRead: true}, 0)
		if respond(rejection); len(l.Done) > 0 {
			t.Errorf("verdict %d counts as a confirmation", rejection.Verdict)
		}
		if respond(Message{}); len(l.Done) != 1 {
			t.Errorf("a confirmation has completed %d reads", len(l.Done))
		}
	}
}
