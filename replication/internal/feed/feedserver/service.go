// Package feedserver is the part of a cluster member that serves the change feed; see package feed.
// It runs in the control shard, the one of a member's event loops that also handles membership and
// the topology; see env.View.
//
// Any member coordinates the requests of a watcher. It passes a request to all members, and
// responds with their pages (gather.go), or when the first of them has a new entry (wait.go). The
// service also keeps the member's journal configured and trimmed (upkeep.go).
package feedserver

import (
	"bytes"
	"time"

	"kvd/replication/internal/feed"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// Service serves the change feed on one member. It must not be copied after Init.
type Service struct {
	env     *env.Env
	catchUp env.CatchUp
	journal *replica.Journal

	layout *feed.Layout // cached for responses; startGather replaces it if the topology has changed
	upkeep upkeep
	reads  pageReads
	waits  waits

	durable uint64 // the journal is synced up to this position
}

// Init connects the service to a node.
func (s *Service) Init(e *env.Env, catchUp env.CatchUp) {
	s.env = e
	s.catchUp = catchUp
	s.journal = replica.JournalOf(e.Replica)
	s.upkeep = upkeep{env: e, journal: s.journal, mayBeComplete: e.Config.Empty,
		isDue: s.journal.IsOn()}
	s.waits.held = make(map[requestID]*heldWait)
}

// Routes returns the messages that the service handles.
func (s *Service) Routes() env.Routes {
	return env.Routes{
		Messages: env.MessageHandlers{
			env.MsgJournal: s.journalMessage, env.MsgAwait: s.awaitMessage,
		},
	}
}

// Tick runs the periodic tasks, and returns the latest time for the next call.
func (s *Service) Tick() time.Duration { return s.upkeep.tick() }

// Start begins a request of the kind wire.KindJournal or wire.KindAwait.
func (s *Service) Start(from env.Origin, op *wire.Op, deadline time.Duration) {
	request, err := feed.DecodeRequest(op.Value)
	if err == nil {
		err = s.checkFeed(op)
	}
	switch {
	case err != nil:
		s.env.Reject(from, err)
	case op.Kind == wire.KindAwait:
		s.startWait(from, op.Key, request, deadline)
	default:
		s.startGather(from, op.Key, request, deadline)
	}
}

// checkFeed returns an error unless the prefix of op has a change feed.
func (s *Service) checkFeed(op *wire.Op) error {
	s.upkeep.followTopology()
	err := feed.CheckFeed(op.Key, s.upkeep.feeds)
	// This node may not have heard of the feed yet: the client knows a later topology, or the node
	// has started with an empty disk and still has the bootstrap topology, whose version is 1.
	mayBeOutdated := op.Epoch > s.env.Place.Epoch ||
		(s.env.StartedEmpty && s.env.Known.Version == 1)
	if err != nil && mayBeOutdated {
		return &wire.UnavailableError{Need: 1} // the watcher retries this, but would stop at err
	}
	return err
}

func (s *Service) layoutID() uint64 {
	return feed.LayoutID(s.env.Config.Cluster, s.env.Generation(), s.env.Place.Epoch)
}

// requestID identifies a request of a coordinator on a member.
type requestID struct {
	from ring.NodeID
	id   uint64
}

// broadcast sends a request to each responsive member, and returns those members. All responses,
// including that of this node, arrive after broadcast has returned.
func (s *Service) broadcast(kind env.Kind, id uint64, prefix []byte, r feed.Request) []ring.NodeID {
	var queried []ring.NodeID
	for _, m := range s.env.Place.Members {
		if m.State != ring.Lost && s.env.IsResponsive(m.ID) {
			own := r.For(m.ID.Number())
			s.send(m.ID, &env.Message{Kind: kind, ID: id, Key: prefix, Body: own.Encode()})
			queried = append(queried, m.ID)
		}
	}
	return queried
}

// send is Env.Send, except that it can also address this node. m must not change afterwards.
func (s *Service) send(to ring.NodeID, m *env.Message) {
	switch {
	case to != s.env.Self:
		s.env.Send(to, env.ClassRequest, m)
	case m.Kind == env.MsgJournal:
		s.env.Post(env.Control, func() { s.journalMessage(to, m) })
	default:
		s.env.Post(env.Control, func() { s.awaitMessage(to, m) })
	}
}

// decode returns the request in a message, or nil if it is malformed.
func (s *Service) decode(m *env.Message) *replica.PageRequest {
	request, err := feed.DecodeRequest(m.Body)
	if err != nil {
		s.env.Counts.Malformed++
		return nil
	}
	// Each member stores about N/members of the keys, where N is the number of replicas. With that
	// share of the limits, the distinct keys of all pages together fill about one batch.
	place := s.env.Place
	members := max(len(place.Members), place.N)
	maxEntries, maxBytes := request.PageLimits()
	return &replica.PageRequest{Request: request, Prefix: bytes.Clone(m.Key),
		MaxEntries: max(maxEntries*place.N/members, minPageEntries),
		MaxBytes:   maxBytes * place.N / members}
}

const minPageEntries = 16

// do calls run on a storage worker, where it may block, and then done in the control shard.
func do(e *env.Env, run func() error, done func(err error)) {
	e.Do(replica.NewJob("access journal", func(replica.Store) error { return run() }, done))
}

// afterSync calls done in the control shard after the next group commit.
func afterSync(e *env.Env, done func(err error)) {
	e.Do(replica.NewSyncedJob("sync journal", func(replica.Store) error { return nil }, done))
}
