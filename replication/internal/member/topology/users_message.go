package topology

import (
	"bytes"
	"encoding/binary"

	"kvd/replication/fields"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
)

// This file encodes the messages that replicate the user policy. Each request is followed by its
// response in the list below. users_change.go stages a new policy on the voters and has the members
// confirm it, and users.go fetches a policy that the node lacks.

// usersStep is the type of a usersMessage. These are wire values.
type usersStep uint8

const (
	usersStage   usersStep = 1 // store this proposed policy
	usersStaged  usersStep = 2 // that policy is durable on the sender's disk
	usersFetch   usersStep = 3 // send this policy, which the topology names
	usersFetched usersStep = 4 // the policy
	usersConfirm usersStep = 5 // respond once this version or a later one is applied and durable
	usersApplied usersStep = 6 // this version is applied and durable on the sender
	// usersDraining means that the sender confirms once its earlier writes have ended.
	usersDraining usersStep = 7
)

// usersMessage is the body of a MsgUsers:
//
//	step u8 | ring.UsersRef | disk u64 | in usersStage and usersFetched: the encoded policy
type usersMessage struct {
	step usersStep
	replica.UsersRecord
	disk uint64 // of the sender
}

func (s usersStep) hasPolicy() bool { return s == usersStage || s == usersFetched }

func (m *usersMessage) appendTo(dst []byte) []byte {
	dst = binary.LittleEndian.AppendUint64(m.Ref.AppendTo(append(dst, byte(m.step))), m.disk)
	if m.step.hasPolicy() {
		dst = append(dst, m.Data...)
	}
	return dst
}

// decodeUsersMessage verifies the hash of the policy. The result does not alias b.
func decodeUsersMessage(b []byte) (m usersMessage, err error) {
	d := fields.Decoder{Rest: b}
	m.step = usersStep(d.Byte())
	m.Ref.Decode(&d)
	m.disk = d.Fixed64()
	m.Data = bytes.Clone(d.Rest)

	switch {
	case m.step < usersStage || m.step > usersDraining:
		d.Fail("unknown step")
	case m.step.hasPolicy() && !m.IsValid():
		d.Fail("the policy does not match its hash")
	case !m.step.hasPolicy() && len(m.Data) > 0:
		d.Fail("trailing bytes")
	}

	if d.Reason != "" {
		return usersMessage{}, &env.MessageError{Kind: env.MsgUsers, Reason: d.Reason}
	}
	return m, nil
}
