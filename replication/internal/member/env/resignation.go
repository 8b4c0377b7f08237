package env

import (
	"slices"
	"time"

	"kvd/replication/internal/cas"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// An owner whose links are partly broken can reply to the node that forwards a request, and still
// reach too few replicas to complete it. Neither node can tell alone whether that owner or its
// peers have failed. The owner therefore resigns: it asks the forwarder to replace it. If the other
// owners reply to the forwarder, it treats the one that has resigned like a silent one. Otherwise
// it keeps waiting, as the owner does in any case.

// resignation records the latest resignation that this node has received for a partition.
type resignation struct {
	owner ring.NodeID
	at    time.Duration
}

// resignationLifetime is how long a resignation counts. An owner that is still cut off repeats it
// every CheckInterval. One that has stopped has heard from its peers, which were only slow.
const resignationLifetime = 2 * CheckInterval

// Nominate asks a node to replace the leader of a partition. A node resigns by passing itself as
// the leader.
//
// The message has the form of a Paxos response, whose field Leader names the leader. It is for
// round 0, which no leader uses.
func (e *Env) Nominate(to ring.NodeID, part ring.Partition, leader ring.NodeID) {
	m := cas.Message{Kind: cas.Confirmed, Leader: version.MakeActor(leader.Number(), 0)}
	e.Send(to, ClassRequest, &Message{Kind: MsgPaxos, Part: part, Body: m.AppendTo(nil)})
}

// ResignIfCutOff resigns if a request was forwarded by a node that this node can reach, while it
// reaches no majority of the owners. The request continues on this node in either case.
func (e *Env) ResignIfCutOff(from Origin, part ring.Partition) {
	isCutOffFrom := func(id ring.NodeID) bool { return !e.Reachable(id) || e.IsSilent(id) }
	if from.Node == "" || !slices.ContainsFunc(e.Place.Writers(part), isCutOffFrom) {
		return
	}
	if !isCutOffFrom(from.Node) && !e.hasQuorumWithout(part, isCutOffFrom) {
		e.Nominate(from.Node, part, e.Self)
	}
}

// NoteResignation records that an owner has nominated its own replacement.
func (e *Env) NoteResignation(owner ring.NodeID, part ring.Partition) {
	if e.resignations == nil {
		e.resignations = make(map[ring.Partition]resignation)
	}
	e.resignations[part] = resignation{owner, e.Now.Since}

	for _, id := range e.Place.Writers(part) {
		e.Probe(id)
	}
}

// AcceptResignation reports whether an owner has resigned since a request was sent to it, and a
// majority without it replies promptly. The owner is then suspect in all partitions.
func (e *Env) AcceptResignation(owner ring.NodeID, part ring.Partition, sent time.Duration) bool {
	r := e.resignations[part]
	if r.owner != owner || r.at < sent || e.Now.Since > r.at+resignationLifetime {
		return false
	}

	// An owner that has been silent recently (before steadyAt; see probe.go) does not count toward
	// the majority. If the others have been silent toward this node too, the whole network is slow,
	// and another leader would not help.
	isExcluded := func(id ring.NodeID) bool {
		if id == owner || e.lacksRecentReply(id) {
			return true
		}
		l := e.Links[id]
		return l != nil && e.Now.Since < l.steadyAt.get()
	}
	if !e.hasQuorumWithout(part, isExcluded) {
		return false
	}
	e.Avoid(owner)
	return true
}

// Avoid makes a peer suspect for a while, so that other owners are asked to lead its partitions.
func (e *Env) Avoid(id ring.NodeID) { e.Link(id).resignedUntil.raise(e.Now.Since + suspectTime) }
