package demo

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strconv"
	"sync"
	"time"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/display"
	"kvd/replication/client"
	"kvd/replication/ring"
)

// demoBank has an account in each partition. Clients move money between them during the load
// phases, and take snapshots of all accounts, whose total must never change.
type demoBank struct {
	accounts [][]byte // by partition; nil until they are opened

	mu                            sync.Mutex
	expected                      [ring.Partitions]balanceRange
	confirmed, inDoubt, snapshots int64
	refused                       int64 // without those that lacked funds

	refusedSnapshots int // belongs to snapshotLoop

	final map[string]int64 // the balances after the last transfer
}

// balanceRange bounds the change of a balance. A transfer in doubt moves only one of the bounds.
type balanceRange struct{ min, max int64 }

const (
	bankClients    = 2
	openingBalance = 1000
	bankTotal      = ring.Partitions * openingBalance
	maxTransfer    = 200

	// A snapshot asks every partition, and all nodes share the processors of one machine. The pause
	// after one is therefore this many times as long as it took.
	snapshotPauseFactor = 8
)

// open creates all accounts in one transaction.
func (b *demoBank) open(ctx context.Context, c *client.ClusterClient) error {
	b.accounts = make([][]byte, ring.Partitions)
	var opening client.Txn
	for i := 0; len(opening.Writes) < ring.Partitions; i++ {
		key := fmt.Append(nil, ring.Atomic, "/account/", i)
		if part := ring.PartitionOf(key); b.accounts[part] == nil {
			b.accounts[part] = key
			opening.Writes = append(opening.Writes,
				client.TxnWrite{Key: key, Value: fmt.Append(nil, openingBalance)})
		}
	}
	if _, err := c.Transact(ctx, opening); err != nil {
		return fmt.Errorf("cannot open the accounts: %w", err)
	}
	return nil
}

// transferLoop moves money between random accounts until ctx is canceled.
func (d *demo) transferLoop(ctx context.Context, nodes *rotation, l load) error {
	b := &d.bank
	usualTimeout := d.env.Client.Timeout
	if l.hasTwoFailures { // a transfer may lose its quorum while it runs, and then delays the phase
		usualTimeout = 2 * time.Second
	}

	for ; ctx.Err() == nil; time.Sleep(l.pause) {
		from := rand.IntN(ring.Partitions)
		to := (from + 1 + rand.IntN(ring.Partitions-1)) % ring.Partitions
		amount := 1 + rand.Int64N(maxTransfer)

		// The end of the phase must not cancel a request, which would leave its outcome in doubt.
		timeout := d.timeoutOf(l, string(b.accounts[from]), usualTimeout)
		step, cancel := context.WithTimeout(context.WithoutCancel(ctx),
			d.timeoutOf(l, string(b.accounts[to]), timeout))
		_, err := nodes.next().Transact(step, client.Txn{
			Checks: []client.Check{{Key: b.accounts[from], If: client.IfAtLeast(amount)}},
			Writes: []client.TxnWrite{
				{Key: b.accounts[from], Add: true, By: -amount},
				{Key: b.accounts[to], Add: true, By: amount}}})
		cancel()
		b.record(from, to, amount, err)
	}
	return nil
}

func (b *demoBank) record(from, to int, amount int64, err error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	switch {
	case err == nil:
		b.confirmed++
		b.expected[from].max -= amount
		b.expected[to].min += amount
	case errors.Is(err, client.ErrInDoubt):
		b.inDoubt++
	case errors.Is(err, client.ErrCondition):
		return
	default:
		b.refused++
		return
	}
	b.expected[from].min -= amount
	b.expected[to].max += amount
}

// failures returns the numbers of transfers that were refused, and that are in doubt.
func (b *demoBank) failures() (refused, inDoubt int) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return int(b.refused), int(b.inDoubt)
}

// snapshotLoop checks the total until ctx is canceled.
func (d *demo) snapshotLoop(ctx context.Context, nodes *rotation) error {
	for pause := time.Duration(0); cli.Sleep(ctx, pause); {
		sentAt := time.Now()
		result, err := nodes.next().Transact(ctx, client.Txn{Reads: d.bank.accounts})
		pause = snapshotPauseFactor * time.Since(sentAt)
		switch {
		case err == nil:
			_, err = d.bank.checkSnapshot(result.Reads)
		case ctx.Err() != nil || nodes.wasKilled():
			continue
		case isRefusal(err): // like a refused write, it is reported, but says nothing of the data
			d.bank.refusedSnapshots++
			continue
		}
		if err != nil {
			return fmt.Errorf("snapshot of the accounts: %w", err)
		}
	}
	return nil
}

// checkSnapshot returns the balances, or an error if one is negative or their total is wrong.
func (b *demoBank) checkSnapshot(reads []client.KeyState) (balances []int64, _ error) {
	total := int64(0)
	for i, read := range reads {
		balance, err := strconv.ParseInt(string(read.Value), 10, 64)
		if err != nil || balance < 0 {
			return nil, fmt.Errorf("%s has the balance %q", b.accounts[i], read.Value)
		}
		balances = append(balances, balance)
		total += balance
	}
	if total != bankTotal {
		return nil, fmt.Errorf("the balances add up to %d instead of %d", total, bankTotal)
	}

	b.mu.Lock()
	defer b.mu.Unlock()
	b.snapshots++
	return balances, nil
}

// close reads the final balances, and compares each with the outcomes of its transfers.
func (b *demoBank) close(ctx context.Context, c *client.ClusterClient) error {
	result, err := c.Transact(ctx, client.Txn{Reads: b.accounts})
	if err != nil {
		return fmt.Errorf("cannot read the accounts: %w", err)
	}
	return b.checkFinal(result.Reads)
}

func (b *demoBank) checkFinal(reads []client.KeyState) error {
	balances, err := b.checkSnapshot(reads)
	if err != nil {
		return err
	}
	b.final = map[string]int64{}
	for i, balance := range balances {
		low, high := openingBalance+b.expected[i].min, openingBalance+b.expected[i].max
		if balance < low || balance > high {
			return fmt.Errorf("%s has the balance %d, but its transfers leave %d to %d",
				b.accounts[i], balance, low, high)
		}
		b.final[string(b.accounts[i])] = balance
	}
	return nil
}

func (b *demoBank) String() string {
	refused := ""
	if b.refusedSnapshots > 0 {
		refused = fmt.Sprintf(" Snapshots that were rejected: %d.", b.refusedSnapshots)
	}
	return fmt.Sprintf("The %s accounts still hold %s in total, as in each of %d snapshots. Their "+
		"balances match the %s acknowledged transfers. Transfers with an unknown outcome: %d.%s",
		display.Count(ring.Partitions), display.Count(bankTotal), b.snapshots,
		display.Count(b.confirmed), b.inDoubt, refused)
}
