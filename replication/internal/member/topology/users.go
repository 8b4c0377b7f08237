package topology

import (
	"slices"
	"time"

	"kvd/replication/access"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
)

// Users keeps the user policy of this node equal to the one that the topology names.
//
// The topology holds only the version and the hash of the policy, and is said to name that policy.
// The Paxos register that stores the topology (see package register) thus orders all changes, and a
// copy from any source can be verified. users_change.go stages a policy, which makes it durable on
// a majority of the register's voters, before it proposes a topology that names it. This file
// obtains that policy from the node's own disk or from a peer, gives it to the guard, which
// authorizes requests, and stores it. It then confirms to the peers that have asked that the policy
// is durable here.
//
// A node never enforces a policy that no chosen topology has named. If it lacks the current one
// while authentication is enabled, it refuses clients after at most UsersGrace.
type Users struct {
	env     *env.Env
	manager *Manager
	guard   *access.Guard

	wanted ring.UsersRef       // what the topology names
	held   replica.UsersRecord // the last wanted policy that the node has obtained
	policy *access.Policy      // decoded from held
	staged replica.UsersRecord // the last proposed policy; saves reading it back

	isStored  bool          // held is durable
	isWorking bool          // a job loads wanted or stores held
	named     uint64        // the latest version that a durable topology names
	durable   ring.UsersRef // the latest policy that a restart would find
	next      time.Duration // of the next attempt to obtain or store the policy, or env.Never
	graceEnds time.Duration // until then the guard may keep the previous policy, or env.Never
	drainAt   time.Duration // when noteDurable looks for earlier writes again, or env.Never
	resumeAt  time.Duration // the end of the quarantine (see env.Env.Quarantine), or env.Never
	fetches   int           // since wanted has changed
	source    ring.NodeID   // a peer that is known to have wanted, or ""

	unconfirmed map[ring.NodeID]uint64 // the version that each peer wants confirmed

	changes []*usersOp // in progress, in order of arrival
}

const (
	// UsersGrace is how long a node keeps enforcing the previous policy while it fetches the next
	// one. Without it, every change would make requests fail for a round trip.
	UsersGrace = 2 * time.Second

	drainPause = 10 * time.Millisecond

	// A policy is requested or sent again after usersPause, which doubles up to maxUsersPause.
	usersPause    = 100 * time.Millisecond
	maxUsersPause = 800 * time.Millisecond
	// slowLinkRate, in bytes per second, extends the pause, so that copies of a large policy do not
	// queue up behind each other.
	slowLinkRate = 2 << 20
)

// pauseAfter returns how long to wait for a response after the given number of attempts, if a
// policy of the given size has to be transferred.
func pauseAfter(attempts, bytes int) time.Duration {
	return min(usersPause<<min(attempts, 8), maxUsersPause) +
		time.Duration(bytes)*time.Second/slowLinkRate
}

// Start loads the stored policy into guard, before the node serves its first request.
func (u *Users) Start(guard *access.Guard) {
	u.guard = guard
	u.next = env.Never
	u.graceEnds = env.Never
	u.resumeAt = env.Never
	u.drainAt = env.Never
	u.wanted = u.env.Topology.Users

	r := replica.UsersRecord{Ref: u.wanted}
	if u.wanted.Version > 0 {
		// After an error, tick reads the record again, and then asks the peers.
		_ = r.Load(u.env.Replica.Store())
		u.policy, _ = access.DecodePolicy(r.Data)
	}

	u.named = u.wanted.Version
	if u.wanted.Version > 0 && u.policy == nil {
		u.next = 0
		u.withdraw()
		return
	}

	u.held = r
	u.isStored = true
	u.durable = r.Ref
	guard.SetPolicy(u.policy)
}

// Guard returns the guard that receives the policy.
func (u *Users) Guard() *access.Guard { return u.guard }

// IsCurrent reports whether the node has the policy that its topology names.
func (u *Users) IsCurrent() bool { return u.held.Ref == u.wanted }

// authorize checks that caller is an administrator in the policy that t names. If this node lacks
// that policy it returns access.ErrStale, which makes the client retry.
// A nil caller is a node or the operator, and is always allowed.
func (u *Users) authorize(caller *access.Caller, t *ring.Topology) error {
	now := time.UnixMilli(u.env.Now.WallMillis)
	switch {
	case caller == nil || !t.Users.Enabled:
		return caller.AllowAdmin(nil, now)
	case t.Users != u.held.Ref:
		return access.ErrStale
	}
	return caller.AllowAdmin(u.policy, now)
}

// withdraw takes an outdated policy away from the guard. If authentication is enabled, the guard
// then refuses all clients until it has the current policy.
func (u *Users) withdraw() {
	u.graceEnds = env.Never
	if u.wanted.Enabled {
		u.guard.SetStale()
	} else {
		u.guard.SetPolicy(nil)
	}
}

// topologyChanged starts to obtain the policy, if the topology names another one.
func (u *Users) topologyChanged() {
	if u.env.Topology.Users == u.wanted {
		return
	}

	// Authentication has just been enabled, which may begin a quarantine; see enforce.
	if u.env.Topology.Users.Enabled && !u.wanted.Enabled {
		if until := u.env.Quarantine(); until > u.env.Now.Since {
			u.resumeAt = until
		}
	}

	u.wanted = u.env.Topology.Users
	u.fetches = 0
	u.source = ""
	if u.adopt(u.staged) {
		return
	}

	u.next = u.env.Now.Since
	u.graceEnds = min(u.graceEnds, u.env.Now.Since+UsersGrace)
	// The previous policy admits anonymous clients, so it gets no grace period.
	if u.wanted.Enabled && !u.guard.Enabled() {
		u.withdraw()
	}
}

// adopt enforces r if it is the missing policy. Its hash must have been verified.
func (u *Users) adopt(r replica.UsersRecord) bool {
	if r.Ref != u.wanted || r.Data == nil || u.IsCurrent() {
		return false
	}

	p, err := access.DecodePolicy(r.Data)
	if err != nil {
		u.env.Counts.Malformed++ // no correct node proposes such a policy
		return false
	}

	u.held = r
	u.policy = p
	u.isStored = false
	u.next = u.env.Now.Since
	u.graceEnds = env.Never
	u.enforce()
	u.wakeChanges()
	return true
}

// enforce gives the current policy to the guard. During a quarantine, the peers drop this node's
// requests, because it has recently admitted anonymous ones; see env.Env.Quarantine. The node could
// not complete requests then, so it sends clients to other nodes.
func (u *Users) enforce() {
	if u.resumeAt != env.Never && u.wanted.Enabled {
		u.guard.SetStale()
	} else {
		u.guard.SetPolicy(u.policy)
	}
}

func (u *Users) nextWake() time.Duration { return min(u.next, u.graceEnds, u.resumeAt, u.drainAt) }

func (u *Users) tick() {
	if u.env.Now.Since >= u.resumeAt {
		u.resumeAt = env.Never
		if u.IsCurrent() {
			u.enforce()
		}
	}

	if u.env.Now.Since >= u.drainAt {
		u.drainAt = env.Never
		u.noteDurable()
	}
	if u.env.Now.Since >= u.graceEnds {
		u.withdraw()
	}
	if u.env.Now.Since < u.next {
		return
	}

	u.next = env.Never
	switch {
	case u.isWorking: // load or store continues
	case !u.IsCurrent():
		u.load()
	case !u.isStored:
		u.store()
	}
}

// load searches the local disk for the wanted policy, and then the peers.
func (u *Users) load() {
	r := &replica.UsersRecord{Ref: u.wanted}
	u.isWorking = true
	u.env.Do(replica.NewJob("load users", r.Load, func(error) {
		u.isWorking = false
		u.next = u.env.Now.Since
		if r.Ref != u.wanted || u.IsCurrent() {
			return
		}
		if isAdopted := u.adopt(*r); !isAdopted {
			u.fetch()
		}
	}))
}

// store makes the held policy durable.
func (u *Users) store() {
	r := new(u.held)
	u.isWorking = true
	u.env.Do(replica.NewSyncedJob("store users", r.Save, func(err error) {
		u.isWorking = false
		u.next = u.env.Now.Since
		if err != nil {
			u.next += StorePause
			return
		}
		u.isStored = r.Ref == u.held.Ref
		u.noteDurable()
	}))
}

// fetch asks one peer for the wanted policy. The voters come first, because a majority of them has
// stored it.
func (u *Users) fetch() {
	var peers []ring.NodeID
	add := func(id ring.NodeID) {
		if id != u.env.Self && u.env.Reachable(id) && !slices.Contains(peers, id) {
			peers = append(peers, id)
		}
	}

	add(u.source)
	for _, v := range u.env.Known.Voters {
		add(v.Node)
	}
	for _, m := range u.env.Place.Members {
		add(m.ID)
	}

	// The pause doubles after each pass over the peers. The size of the previous policy serves as
	// an estimate for the wanted one.
	u.next = u.env.Now.Since + pauseAfter(u.fetches/max(len(peers), 1), len(u.held.Data))
	if len(peers) > 0 {
		u.send(peers[u.fetches%len(peers)], usersFetch, replica.UsersRecord{Ref: u.wanted})
		u.fetches++
	}
}

// topologyStored is called when a topology that names a version of the policy is durable.
func (u *Users) topologyStored(version uint64) {
	u.named = max(u.named, version)
	u.noteDurable()
}

// noteDurable confirms the held policy once a restart would find it, and the writes that earlier
// ones have allowed have ended. It deletes those policies.
func (u *Users) noteDurable() {
	if !u.isStored || u.named < u.held.Ref.Version || u.durable == u.held.Ref {
		return
	}
	if u.guard.HasEarlierWrites() {
		u.drainAt = u.env.Now.Since + drainPause
		return
	}
	u.durable = u.held.Ref
	r := &replica.UsersRecord{Ref: u.durable}
	u.env.Do(replica.NewJob("prune users", r.Prune, nil))
	u.applied(u.env.Self, u.durable.Version)
	for _, m := range u.env.Place.Members {
		if version, ok := u.unconfirmed[m.ID]; ok {
			u.confirm(m.ID, version)
		}
	}
}

// confirm tells a peer which version of the policy is durable here. While that is below the version
// that the peer waits for, the peer stays in unconfirmed, and noteDurable tells it again.
func (u *Users) confirm(to ring.NodeID, version uint64) {
	if u.drainAt != env.Never && ring.HasNewFeatures(u.env.Level()) {
		u.send(to, usersDraining, replica.UsersRecord{Ref: u.held.Ref})
	}
	u.send(to, usersApplied, replica.UsersRecord{Ref: u.durable})
	if u.durable.Version >= version {
		delete(u.unconfirmed, to)
	}
}

func (u *Users) send(to ring.NodeID, step usersStep, r replica.UsersRecord) {
	m := usersMessage{step: step, UsersRecord: r, disk: u.env.Config.Disk}
	u.env.Send(to, env.ClassRequest, &env.Message{Kind: env.MsgUsers, Body: m.appendTo(nil)})
}

// LinkUp sends the topology to a peer that has connected, if the cluster has users. The peer may
// have missed a revocation, or have lost its disk, and should not wait for gossip to learn of it.
func (u *Users) LinkUp(peer ring.NodeID) {
	if u.wanted.Version > 0 {
		u.env.SendTopology(peer)
	}
	if !u.IsCurrent() {
		u.next = min(u.next, u.env.Now.Since)
	}
}

// message handles a MsgUsers; users_message.go lists the steps.
func (u *Users) message(from ring.NodeID, msg *env.Message) {
	m, err := decodeUsersMessage(msg.Body)
	if err != nil {
		u.env.Counts.Malformed++
		return
	}

	switch m.step {
	case usersStage:
		if m.Ref.Version > u.wanted.Version {
			u.stage(from, m.UsersRecord)
		} else {
			// The proposal is based on an outdated policy. Passing 0 as the proposer's version
			// makes exchangeTopology send it this node's topology.
			u.exchangeTopology(from, 0)
		}
	case usersStaged:
		u.stagedOn(from, m.disk, m.Ref)
	case usersFetch:
		if m.Ref == u.held.Ref && u.held.Data != nil {
			u.send(from, usersFetched, u.held)
		}
		u.exchangeTopology(from, m.Ref.Version)
	case usersFetched:
		u.adopt(m.UsersRecord)
	case usersConfirm:
		if m.Ref == u.wanted {
			u.source = from
		}
		u.unconfirmed[from] = max(u.unconfirmed[from], m.Ref.Version)
		u.confirm(from, u.unconfirmed[from])
		if m.Ref.Version > u.wanted.Version {
			u.env.RequestTopology(from)
		}
	case usersDraining:
		u.extendConfirmation()
	case usersApplied:
		u.applied(from, m.Ref.Version)
	}
}

// exchangeTopology updates this node or the peer, whichever has the topology that names the earlier
// version of the policy. A fetch depends on that: a voter serves a policy that it has staged only
// after a topology has told it that the policy was chosen.
func (u *Users) exchangeTopology(peer ring.NodeID, version uint64) {
	if version > u.wanted.Version {
		u.env.RequestTopology(peer)
	} else if version < u.wanted.Version {
		u.env.Link(peer).ForgetVersion() // an earlier copy may have been lost
		u.env.SendTopology(peer)
	}
}

// stage stores a policy that a node intends to propose, and tells it when the policy is durable.
func (u *Users) stage(proposer ring.NodeID, r replica.UsersRecord) {
	u.staged = r
	u.env.Do(replica.NewSyncedJob("stage users", r.Save, func(err error) {
		switch {
		case err != nil:
		// There is nothing to confirm. The proposer repeats its request if necessary.
		case proposer == u.env.Self:
			u.stagedOn(proposer, u.env.Config.Disk, r.Ref)
		default:
			u.send(proposer, usersStaged, r)
		}
	}))
}
