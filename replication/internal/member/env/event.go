package env

import (
	"time"

	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
)

// Instant is a point in time as a node sees it. Since is the monotonic time since the node started.
// WallMillis is the wall clock in Unix milliseconds. It may jump, and is used only to break ties,
// to schedule the one-second pauses of rebalancing, and to expire values.
type Instant struct {
	Since      time.Duration
	WallMillis int64
}

// EventKind is the type of an Event.
type EventKind uint8

const (
	EventTick    EventKind = iota + 1 // time has passed
	EventRequest                      // a client request arrived
	EventMessage                      // a peer message arrived
	EventWork                         // the store completed Work
	EventLink                         // a peer connected or disconnected
)

// Event is an input of a cluster member (core.Core). The comment of each field names the kinds of
// event that use it. Request and Message need to be valid only during the call to Core.Step.
type Event struct {
	Kind     EventKind
	Token    uint64        // request: identifies it in the response
	Request  []byte        // request: an encoded Op
	Deadline time.Duration // request: when the response is due
	From     ring.NodeID   // message, link
	Message  []byte        // message
	Up       bool          // link
	Work     *replica.Work // work
}

// Class is the traffic class of a peer message.
type Class uint8

const (
	ClassRequest Class = iota // a client is waiting for the result
	ClassBulk                 // repair and streaming; lowest priority
	ClassGossip               // small, may be lost
)

// EffectKind is the type of an Effect.
type EffectKind uint8

const (
	EffectSend       EffectKind = iota + 1 // send Message to To
	EffectWork                             // execute Work, then report an EventWork
	EffectRespond                          // respond to the request Token
	EffectMembers                          // the members have changed to Members
	EffectInvoke                           // pass the request Message to the handler of invocations
	EffectCheckpoint                       // pass Message, which To has sent, to package checkpoint
)

// Effect is an action that a Core asks its caller to perform. The caller may retain Message,
// Response and Work.
type Effect struct {
	Kind     EffectKind
	To       ring.NodeID
	Class    Class
	Message  []byte
	Work     *replica.Work
	Token    uint64
	Response []byte // the encoded response to the request Token
	Members  []ring.Member
	Deadline time.Duration // of an invocation
}
