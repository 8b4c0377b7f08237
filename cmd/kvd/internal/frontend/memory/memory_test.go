package memory

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"

	"kvd/lsm/budget"
	"kvd/replication/wire"
)

func TestCommandThatStarvesItselfIsTooLarge(t *testing.T) {
	inDoubt := errors.Join(wire.ErrInDoubt, context.DeadlineExceeded)
	cases := map[error]error{context.DeadlineExceeded: budget.ErrTooLarge, inDoubt: inDoubt, nil: nil}
	for second, want := range cases {
		m := &Meter{Reservation: NewReservation(budget.NewMemory(1 << 20).NewAccount(nil)),
			wanted: 1, refusal: budget.ErrTooLarge}
		results := []error{ErrShort, second}
		err := m.Retry(t.Context(), func() (err error) {
			err, results = results[0], results[1:]
			return err
		})
		if err != want {
			t.Errorf("after %v: %v, want %v", second, err, want)
		}
	}
}

// A member releases its own reservation for a response only after the delivery, so the first attempt may find the
// node busy.
func TestBriefUseByOthersDoesNotMakeAHopelessCommandRetryable(t *testing.T) {
	const mib = 1 << 20
	for name, c := range map[string]struct {
		replies      []int // that the attempts want
		laterFetches int   // the responses that each further attempt adds
		isTooLarge   bool
	}{
		"too large":                  {[]int{16 * mib}, 0, true},
		"too large in a later pass":  {[]int{mib, 16 * mib}, 0, true},
		"too large only with a copy": {[]int{mib, 8 * mib}, 15 * mib, false},
	} {
		synctest.Test(t, func(t *testing.T) {
			node := budget.NewMemory(40 * mib)
			m := &Meter{Reservation: NewReservation(node.NewAccount(nil))}
			member := node.NewPriorityAccount()
			member.Charge(15 * mib)
			fetched := 15 * mib
			err := m.Retry(t.Context(), func() error {
				defer member.Close()
				m.Begin()
				m.Reservation.lease.Add(fetched)
				m.ReserveReply(c.replies[0])
				fetched, c.replies = c.laterFetches, c.replies[1:]
				return m.Err()
			})
			if !errors.Is(err, budget.ErrExhausted) || errors.Is(err, budget.ErrTooLarge) != c.isTooLarge {
				t.Errorf("%s: %v", name, err)
			}
		})
	}
}
