package systemtest

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/kvdtest"
	"kvd/cmd/kvprove/testaddr"
	"kvd/replication/client"
)

// A bank has branches, within which tellers move money. The accounts are few and hold little, so that transfers
// conflict, overdraw and empty them.
const (
	bankBranches, bankAccounts, bankTellers = 4, 6, 10
	openingBalance, largestTransfer         = 10, 5
)

// bankKeys returns the accounts of a branch, followed by the receipt of each teller. Those of branch 0 share a
// partition, and the others are spread over the ring.
func bankKeys(branch int) (keys []string) {
	for i := range bankAccounts + bankTellers {
		if branch == 0 {
			keys = append(keys, fmt.Sprintf("atomic/bank/{0}/%d", i))
		} else {
			keys = append(keys, fmt.Sprintf("atomic/bank/%d/%d", branch, i))
		}
	}
	return keys
}

// bankBooks holds the numbers in the keys of one branch.
type bankBooks [bankAccounts + bankTellers]int

func (b *bankBooks) isBalanced() bool {
	sum := 0
	for _, balance := range b[:bankAccounts] {
		sum += balance
	}
	return sum == bankAccounts*openingBalance && slices.Min(b[:]) >= 0
}

// bank is the load of the tests of transactions across partitions, and the model of their outcomes.
type bank struct {
	t       *testing.T
	tellers []*bankTeller
	pool    *http.Client
	urls    atomic.Pointer[[]string] // of the HTTP servers, as a load balancer has them
	stop    func()
}

// newBankCluster starts five nodes whose HTTP addresses outlast restarts, and opens a bank.
func newBankCluster(t *testing.T) (*elasticCluster, *bank) {
	g := &elasticCluster{chaosCluster: emptyChaosCluster(t, drawSeed(t)), created: 5}
	var members []string
	for i := range g.created {
		n := g.add(fmt.Sprint("n", i+1))
		members = append(members, n.ID+"="+n.proxy.Addr())
	}
	for _, n := range g.nodes {
		n.clusterFlags = []string{"--cluster", strings.Join(members, ","), "--buckets", "atomic=linearizable",
			"--http", testaddr.Free()}
	}
	g.bootstrap()
	g.retry(func() error { return g.command("health") })
	g.admin = g.client(0)
	t.Cleanup(func() { _ = g.admin.Close() })

	b := openBank(t, g.r, func(i int) *client.ClusterClient { return g.client(i % len(g.nodes)) })
	b.useHTTPOf(g.nodes)
	return g, b
}

// openBank creates the accounts and the tellers, each with a client of its own.
func openBank(t *testing.T, r *rand.Rand, dial func(teller int) *client.ClusterClient) *bank {
	b := &bank{t: t, pool: &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: bankTellers}}}
	t.Cleanup(b.pool.CloseIdleConnections)
	for i := range bankTellers {
		teller := &bankTeller{bank: b, number: i, client: dial(i), r: rand.New(rand.NewPCG(r.Uint64(), 0))}
		t.Cleanup(func() { _ = teller.client.Close() })
		for branch := range bankBranches {
			teller.possible[branch] = []int{0}
		}
		b.tellers = append(b.tellers, teller)
	}

	var opening client.Txn
	for branch := range bankBranches {
		for _, key := range bankKeys(branch)[:bankAccounts] {
			opening.Writes = append(opening.Writes,
				client.TxnWrite{Key: []byte(key), Value: fmt.Append(nil, openingBalance)})
		}
	}
	if _, err := b.tellers[0].client.Transact(t.Context(), opening); err != nil {
		t.Fatal(err)
	}
	return b
}

// useHTTPOf makes every other teller send its requests to the HTTP servers of these nodes.
func (b *bank) useHTTPOf(nodes []*chaosNode) {
	var urls []string
	for _, n := range nodes {
		urls = append(urls, n.Ready.HTTP)
	}
	b.urls.Store(&urls)
}

// start runs the tellers until b.stop is called, and returns when each branch has had a transfer.
func (b *bank) start() {
	b.t.Helper()
	ctx, cancel := context.WithCancel(b.t.Context())
	var running sync.WaitGroup
	b.stop = func() { cancel(); running.Wait() }
	b.t.Cleanup(b.stop)
	for _, teller := range b.tellers {
		running.Go(func() {
			for ; ctx.Err() == nil && !b.t.Failed(); time.Sleep(time.Duration(teller.r.IntN(40)) * time.Millisecond) {
				teller.transfer()
			}
		})
	}
	b.awaitTransfers()
}

// awaitTransfers waits for a further transfer in each branch.
func (b *bank) awaitTransfers() {
	b.t.Helper()
	before := b.acknowledged()
	err := kvdtest.Retry(time.Minute, func() error {
		for branch, receipts := range b.acknowledged() {
			if receipts == before[branch] && !b.t.Failed() {
				return fmt.Errorf("no transfer succeeds in branch %d", branch)
			}
		}
		return nil
	})
	if err != nil {
		b.t.Fatal(err)
	}
}

// bankReceipts has the serial number of a transfer for each branch and teller.
type bankReceipts [bankBranches][bankTellers]int

func (b *bank) acknowledged() (last bankReceipts) {
	for branch := range bankBranches {
		for i, teller := range b.tellers {
			last[branch][i] = int(teller.acked[branch].Load())
		}
	}
	return last
}

// checkCopy verifies the keys of a backup, a scan or the like, which must include the given transfers.
func (b *bank) checkCopy(what string, values map[string]string, want bankReceipts) {
	b.t.Helper()
	for branch := range bankBranches {
		var books bankBooks
		for i, key := range bankKeys(branch) {
			books[i] = numberIn(values[key])
			if teller := i - bankAccounts; teller >= 0 && books[i] < want[branch][teller] {
				b.t.Errorf("%s lacks the acknowledged transfer %d in %s", what, want[branch][teller], key)
			}
		}
		if !books.isBalanced() {
			b.t.Errorf("%s has part of a transfer in branch %d: %v", what, branch, books)
		}
	}
}

// scanBank returns the keys of the bank, which are stored under a prefix.
func scanBank(ctx context.Context, c *client.ClusterClient, prefix string) (map[string]string, error) {
	values := map[string]string{}
	return values, c.Scan(ctx, []byte(prefix+"atomic/bank/"), []byte(prefix+"atomic/bank0"), 0, client.ReadOptions{},
		func(key []byte, all [][]byte) error {
			values[string(key[len(prefix):])] = string(all[0])
			return nil
		})
}

// close stops the tellers, has each audit all branches, and returns the errors of their earlier requests.
func (b *bank) close() (failures []error) {
	b.t.Helper()
	b.stop()
	sums := map[string]int64{}
	for _, teller := range b.tellers {
		failures = append(failures, teller.failures...)
		for branch := range bankBranches {
			err := kvdtest.Retry(time.Minute, func() error { _, err := teller.audit(branch); return err })
			if err != nil {
				b.t.Fatal(err)
			}
		}
		sums["acknowledged"] += teller.transfers
		sums["in doubt"] += teller.inDoubt
		sums["refused"] += teller.refused
		sums["audits"] += teller.audits
	}
	for what, n := range sums {
		count(b.t, "transfers "+what, n)
	}
	return failures
}

// bankTeller transfers money. Each transfer also writes its serial number to the teller's receipt, which shows whether
// it has happened.
type bankTeller struct {
	*bank
	number int
	client *client.ClusterClient
	r      *rand.Rand
	serial int
	// possible lists what the receipt in each branch may hold: the last transfer that is known to have happened, and
	// the later ones that are in doubt.
	possible [bankBranches][]int
	acked    [bankBranches]atomic.Int64 // the last acknowledged transfer

	transfers, inDoubt, refused, audits int64
	failures                            []error // all errors but failed checks
}

func (b *bankTeller) transactor() transactor {
	if urls := b.urls.Load(); urls != nil && b.number%2 == 1 {
		return httpEndpoint{b.pool, (*urls)[b.r.IntN(len(*urls))]}
	}
	return nativeEndpoint{b.client}
}

// audit reads all keys of a branch in one transaction, and checks the balances and the teller's receipt.
func (b *bankTeller) audit(branch int) ([]numberState, error) {
	ctx, cancel := context.WithTimeout(context.Background(), chaosTimeout)
	defer cancel()
	reads, err := b.transactor().snapshot(ctx, bankKeys(branch))
	if err != nil {
		b.failures = append(b.failures, fmt.Errorf("audit by teller %d: %w", b.number, err))
		return nil, err
	}
	var books bankBooks
	for i, read := range reads {
		books[i] = read.value
	}
	if b.audits++; !books.isBalanced() {
		b.t.Errorf("a transaction read part of a transfer, or an overdraft, in branch %d: %v", branch, books)
	}
	if at := slices.Index(b.possible[branch], books[bankAccounts+b.number]); at >= 0 {
		b.possible[branch] = b.possible[branch][at:]
	} else {
		b.t.Errorf("the receipt of teller %d in %v is not one of %v: an acknowledged transfer is lost, or a "+
			"refused one has happened", b.number, books, b.possible[branch])
	}
	return reads, nil
}

// transfer either computes both balances from an audit, or leaves the sums and the check for funds to the nodes.
func (b *bankTeller) transfer() {
	branch := b.r.IntN(bankBranches)
	reads, err := b.audit(branch)
	if err != nil {
		return
	}
	b.serial++
	keys, accounts, amount := bankKeys(branch), b.r.Perm(bankAccounts), 1+b.r.IntN(largestTransfer)
	receipt := bankAccounts + b.number
	changes := []numberChange{{key: keys[receipt], revision: reads[receipt].revision, value: b.serial}}
	adds := b.r.IntN(2) == 0 || reads[accounts[0]].value < amount
	for i, by := range []int{-amount, amount} {
		if at := accounts[i]; adds {
			changes = append(changes, numberChange{key: keys[at], add: by})
		} else {
			changes = append(changes, numberChange{key: keys[at], revision: reads[at].revision,
				value: reads[at].value + by})
		}
	}
	// The first write determines the coordinator.
	b.r.Shuffle(len(changes), func(i, j int) { changes[i], changes[j] = changes[j], changes[i] })

	ctx, cancel := context.WithTimeout(context.Background(), chaosTimeout)
	defer cancel()
	switch err = b.transactor().commit(ctx, changes); {
	case err == nil:
		b.transfers++
		b.possible[branch] = []int{b.serial}
		b.acked[branch].Store(int64(b.serial))
	case errors.Is(err, client.ErrInDoubt):
		b.inDoubt++
		b.possible[branch] = append(b.possible[branch], b.serial)
	default:
		b.refused++
	}
	if err != nil && !errors.Is(err, client.ErrCondition) {
		b.failures = append(b.failures, fmt.Errorf("transfer by teller %d: %w", b.number, err))
	}
}
