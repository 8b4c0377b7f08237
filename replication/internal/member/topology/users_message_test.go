package topology

import (
	"bytes"
	"testing"

	"kvd/replication/access"
	"kvd/replication/internal/member/replica"
)

func FuzzUsersMessage(f *testing.F) {
	r := replica.NewUsersRecord(access.Lost(3, false))
	for step := usersStage; step <= usersApplied; step++ {
		b := (&usersMessage{step: step, UsersRecord: r, disk: 7}).appendTo(nil)
		if _, err := decodeUsersMessage(b); err != nil {
			f.Error(err)
		}
		if _, err := decodeUsersMessage(append(bytes.Clone(b), 0)); err == nil {
			f.Errorf("step %d is accepted with a further byte", step)
		}
		f.Add(b)
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		if m, err := decodeUsersMessage(b); err == nil && !bytes.Equal(m.appendTo(nil), b) {
			t.Errorf("%x is encoded as %x", b, m.appendTo(nil))
		}
	})
}
