package demo

import (
	"fmt"
	"strings"
	"testing"

	"kvd/replication/client"
	"kvd/replication/ring"
)

func TestBankFindsTornLostAndInventedTransfers(t *testing.T) {
	for _, c := range []struct {
		outcome       error
		debit, credit int
		want          string
	}{
		{nil, 5, 5, ""},
		{nil, 5, 0, "add up to"},
		{nil, 0, 0, "its transfers leave"},
		{client.ErrInDoubt, 5, 5, ""},
		{client.ErrInDoubt, 0, 0, ""},
		{client.ErrInDoubt, 10, 10, "its transfers leave"},
		{client.ErrOverloaded, 5, 5, "its transfers leave"},
		{client.ErrCondition, openingBalance + 1, openingBalance + 1, `the balance "-1"`},
	} {
		b := demoBank{accounts: make([][]byte, ring.Partitions)}
		b.record(0, 1, 5, c.outcome)
		reads := make([]client.KeyState, ring.Partitions)
		for i := range reads {
			reads[i].Value = fmt.Append(nil, openingBalance+map[int]int{0: -c.debit, 1: c.credit}[i])
		}
		if err := b.checkFinal(reads); (err == nil) != (c.want == "") || !strings.Contains(fmt.Sprint(err), c.want) {
			t.Errorf("%+v: %v", c, err)
		}
	}
}
