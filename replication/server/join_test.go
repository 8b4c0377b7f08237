package server

import (
	"errors"
	"strings"
	"testing"

	"kvd/replication/ring"
)

// A node has no flag --accept-loss, and another invitation would be refused too.
func TestReplacementThatLosesDataNamesTheCommandToAcceptIt(t *testing.T) {
	refusal := &ring.ChangeError{Reason: "Bring one of the lost nodes back, or accept the loss"}
	for _, isInvited := range []bool{false, true} {
		err, ok := errors.AsType[*ConfigError](withJoinHint(refusal, "n2", isInvited))
		if !ok || !strings.Contains(err.Hint, "kvd node remove n2 --dead --accept-loss") {
			t.Errorf("invited: %v: %#v", isInvited, err)
		}
	}
}
