package memory

import (
	"context"
	"errors"
	"testing"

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
