package env

import "time"

// A member that was disconnected when authentication was enabled, or that has started on an empty
// disk, admits anonymous clients until it receives the topology. Their requests must not reach the
// other members, neither before that nor by a later retry.
//
// A member therefore sets Message.EnforcesAuth only if its topology enables authentication and the
// requests that it has admitted without authentication have expired. A member that enforces
// authentication drops the messages that lack the flag and may act for a client. Neither rule
// applies within AuthGrace of enabling or disabling, so that a running cluster is not interrupted.

// AuthGrace is the time within which all connected members learn that authentication is enabled. It
// includes the difference between their clocks.
const AuthGrace = 5 * time.Second

// deadlineStep rounds deadlines up, so that few requests write to shared memory.
const deadlineStep = 250 * time.Millisecond

// mayActForClient reports whether a client request can cause messages of kind k.
func (k Kind) mayActForClient() bool {
	switch k {
	case MsgWrite, MsgRead, MsgForward, MsgScan, MsgScanDigest, MsgPaxos, MsgConfirm, MsgRegister,
		MsgJournal, MsgSearch, MsgScanSpan, MsgStamps:
		return true
	}
	return false
}

func (e *Env) isAuthEnabled() bool { return e.Topology.Users.Enabled }

// isInAuthGrace reports whether authentication has just been enabled or disabled. It uses the time
// on which a majority agrees, so that one wrong clock does not end the grace period.
func (e *Env) isInAuthGrace() bool {
	age := e.Clocks.ExpiryTime() - e.Topology.AuthSince
	return max(age, -age) < AuthGrace.Milliseconds()
}

// NoteDeadline records the deadline of a client request that is admitted while authentication is
// disabled. Quarantine lasts until the latest of these deadlines.
func (e *Env) NoteDeadline(deadline time.Duration) {
	if !e.isAuthEnabled() {
		e.shared.anonymousDeadline.raise(deadline.Truncate(deadlineStep) + deadlineStep)
	}
}

// Quarantine is called when the topology has enabled authentication. It returns the time until
// which the peers will drop this node's requests, which may have passed. It waits for deadlines
// instead of responses, because a front end repeats a failed request without checking it again.
func (e *Env) Quarantine() (until time.Duration) {
	if !e.isInAuthGrace() {
		e.shared.quarantineEnd.raise(e.shared.anonymousDeadline.get())
	}
	return e.shared.quarantineEnd.get()
}

// IsQuarantined reports whether the peers drop this node's requests; see Quarantine.
func (e *Env) IsQuarantined() bool {
	return e.isAuthEnabled() && e.Now.Since < e.shared.quarantineEnd.get()
}

// enforcesAuth returns Message.EnforcesAuth for a message that this node sends. Just after
// authentication is disabled the flag stays set, because some members still require it.
func (e *Env) enforcesAuth(k Kind) bool {
	switch {
	case !k.mayActForClient():
		return false
	case e.isAuthEnabled():
		return !e.IsQuarantined()
	}
	return e.Topology.AuthSince != 0 && e.isInAuthGrace()
}

// MayBeAnonymous reports whether a message must be dropped, because it may act for a client that
// its sender has not authenticated.
func (e *Env) MayBeAnonymous(m *Message) bool {
	return !m.EnforcesAuth && e.isAuthEnabled() && m.Kind.mayActForClient() && !e.isInAuthGrace()
}
