package checkpoint

import (
	"encoding/binary"
	"errors"
	"time"

	"kvd/replication/fields"
)

// step is a request of the coordinator; see the package documentation. These are wire values.
type step uint8

const (
	stepReserve step = 1
	stepFlush   step = 2
	stepPause   step = 3
	stepTake    step = 4
	stepResume  step = 5
	stepKeep    step = 6
	stepRelease step = 7 // abandons the attempt
	// stepReserveAgain is stepReserve from a member that has used its checkpoint for the same
	// moment. Two backups to different locations can begin within one second.
	stepReserveAgain step = 8
	// stepInquire is not part of an attempt. Version 1.2 sends it to learn whether a backup needs
	// coordinated checkpoints, and always gets levelRaised.
	stepInquire step = 9
)

// verdict is the status of a response. These are wire values.
type verdict uint8

const (
	isRequest   verdict = 0 // the message is not a response
	done        verdict = 1
	busy        verdict = 2 // the member is reserved for another attempt
	tooLate     verdict = 3 // the member already has a checkpoint for this backup
	interrupt   verdict = 4 // the attempt must be repeated
	failed      verdict = 5 // repeating the attempt would not help
	levelRaised verdict = 6 // to stepInquire: the cluster may have used transactions
	noResponse  verdict = 7 // never sent
)

// message is a request or its response. Numbers are uvarints, and reason is a length followed by
// that many bytes:
//
//	step u8 | verdict u8 | set | moment | epoch | lease in milliseconds | reason
type message struct {
	step    step
	verdict verdict
	set     uint64 // random and not 0; identifies the attempt
	moment  int64  // of the backup, in Unix seconds
	epoch   uint64 // of the coordinator's topology
	lease   time.Duration
	reason  string
}

// maxLease bounds the pause that a coordinator can request.
const maxLease = time.Minute

func (m *message) encode() []byte {
	b := []byte{byte(m.step), byte(m.verdict)}
	for _, n := range []uint64{m.set, uint64(m.moment), m.epoch, uint64(m.lease.Milliseconds())} {
		b = binary.AppendUvarint(b, n)
	}
	return fields.AppendField(b, []byte(m.reason))
}

func decodeMessage(b []byte) (m message, err error) {
	d := fields.Decoder{Rest: b}
	m = message{step: step(d.Byte()), verdict: verdict(d.Byte()), set: d.Uvarint(),
		moment: int64(d.Uvarint()), epoch: d.Uvarint()}
	millis := d.Uvarint()
	m.lease = time.Duration(millis) * time.Millisecond
	m.reason = string(d.Field())

	isKnown := m.step >= stepReserve && m.step <= stepInquire && m.verdict < noResponse
	if !isKnown || m.set == 0 || millis > uint64(maxLease.Milliseconds()) || len(d.Rest) > 0 {
		d.Fail("invalid field")
	}
	if d.Reason != "" {
		return message{}, errors.New("malformed checkpoint message: " + d.Reason)
	}
	return m, nil
}
