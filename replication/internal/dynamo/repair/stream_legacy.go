package repair

import (
	"bytes"

	"kvd/replication/cas"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
)

// A partition stream (stream.go) says with a replica.Selection whether it wants ordinary objects,
// Paxos records or both. Older releases, up to version 0.4, know no Selection. Their MsgPull
// delivers all objects except the Paxos records, and their MsgRecords delivers all records, one
// page for each request. This file translates between these messages and streams.

// splitLegacy splits a stream that wants both objects and records. p then copies only the objects.
// If it succeeds, a second stream copies the records, and reports the outcome.
func (p *pullOp) splitLegacy() {
	if !p.Flags.Has(replica.WithRecords) || p.Flags.Has(replica.NoObjects) {
		return
	}
	records := p.transfer
	ended := p.ended
	records.Flags |= replica.NoObjects
	records.isNew = false
	p.Flags &^= replica.WithRecords
	p.ended = func(o outcome) {
		if o.hasAll {
			p.streams.start(records, ended)
		} else {
			ended(o)
		}
	}
}

// requestLegacyRecords requests the next page of Paxos records. The field Digest carries the purge
// generation.
func (p *pullOp) requestLegacyRecords(e *env.Env) {
	e.Send(p.peer, env.ClassRequest,
		&env.Message{Kind: env.MsgRecords, ID: p.id, Part: p.part, Key: p.next, Digest: p.Gen})
}

// legacyRecords handles a MsgRecords. It serves a request, and passes a response to its stream as
// if it were an ordinary page.
func (s *Services) legacyRecords(from ring.NodeID, m *env.Message) {
	if m.Flags&env.FlagReply == 0 {
		s.sender.readLegacyRecords(from, m)
		return
	}
	promise, err := cas.DecodeAcceptorState(m.Body)
	if err != nil {
		s.env.Counts.Malformed++
		return
	}
	header := replica.PageHeader{Promise: promise}
	s.Streams.pulled(from, &env.Message{Kind: env.MsgPulled, ID: m.ID, Key: m.Key, Upper: m.Upper,
		Notes: header.AppendTo(nil), Entries: m.Entries})
}

// readLegacyRecords reads a page of records for an older release. The work is urgent, and so is not
// throttled, because the peer starts over if a page takes two seconds.
func (ss *streamSender) readLegacyRecords(from ring.NodeID, m *env.Message) {
	if ss.env.Stored < ss.env.Place.Stamp(m.Part) {
		return // too early, as in streamSender.pull; the peer retries
	}
	ss.env.Do(&replica.Work{Kind: replica.WorkRecords, For: env.ForUrgentPull, From: from, ID: m.ID,
		Part: m.Part, Lower: bytes.Clone(m.Key), Copies: &replica.RecordTransfer{Gen: m.Digest}})
}

// sendLegacyRecords sends the page that has been read. After an error or a change of the owners it
// sends nothing, and the peer times out.
func (ss *streamSender) sendLegacyRecords(w *replica.Work) {
	if w.Result.Err != nil || w.Stamp != ss.env.Place.Stamp(w.Part) {
		return
	}
	m := env.Message{Kind: env.MsgRecords, ID: w.ID, Flags: env.FlagReply, Part: w.Part,
		Key: w.Lower, Upper: w.After, Body: w.Copies.Promise.AppendTo(nil),
		Entries: w.Result.Entries}
	if w.Result.More {
		m.Flags |= env.FlagMore
	}
	ss.env.Throttle.ChargeTransfer(ss.env.Now.Since, env.EntriesBytes(m.Entries))
	ss.env.Send(w.From, env.ClassBulk, &m)
}
