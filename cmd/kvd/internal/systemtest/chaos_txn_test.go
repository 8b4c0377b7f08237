package systemtest

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/kvdtest"
	"kvd/replication/client"
	"kvd/replication/wire"
)

const bankTags, bankAccounts, bankTellers = 4, 4, 8

// bankKeys returns the accounts of a tag, followed by the receipt of each teller. An absent key
// counts as 0, so the accounts of a tag always add up to 0.
func bankKeys(tag int) (keys [][]byte) {
	for i := range bankAccounts + bankTellers {
		keys = append(keys, fmt.Appendf(nil, "atomic/{%d}%d", tag, i))
	}
	return keys
}

func bankNumber(value []byte) int {
	n, _ := strconv.Atoi(string(value))
	return n
}

// bankBooks holds the numbers in the keys of one tag.
type bankBooks [bankAccounts + bankTellers]int

func (b *bankBooks) total() (sum int) {
	for _, balance := range b[:bankAccounts] {
		sum += balance
	}
	return sum
}

// bankTeller transfers money. Each transfer also writes its serial number to the teller's receipt,
// which shows whether it has happened.
type bankTeller struct {
	t      *testing.T
	number int
	client *client.ClusterClient
	r      *rand.Rand
	serial int
	// possible lists what the receipt in each tag may hold: the last transfer that is known to have
	// happened, and the later ones that are in doubt.
	possible [bankTags][]int
	acked    [bankTags]atomic.Int64 // the last acknowledged transfer

	transfers, inDoubt, refused, audits int64
}

// audit reads all keys of a tag in one transaction, and checks the total and the teller's receipt.
func (b *bankTeller) audit(tag int) (reads []client.KeyState, err error) {
	ctx, cancel := context.WithTimeout(context.Background(), chaosTimeout)
	defer cancel()
	result, err := b.client.Transact(ctx, client.Txn{Reads: bankKeys(tag)})
	if err != nil {
		return nil, err
	}
	var books bankBooks
	for i, read := range result.Reads {
		books[i] = bankNumber(read.Value)
	}
	if b.audits++; books.total() != 0 {
		b.t.Errorf("a transaction read half of a transfer in tag %d: %v", tag, books)
	}
	if at := slices.Index(b.possible[tag], books[bankAccounts+b.number]); at >= 0 {
		b.possible[tag] = b.possible[tag][at:]
	} else {
		b.t.Errorf("the receipt of teller %d in %v is not one of %v: an acknowledged transfer is lost, or a "+
			"refused one has happened", b.number, books, b.possible[tag])
	}
	return result.Reads, nil
}

func (b *bankTeller) transfer() {
	tag := b.r.IntN(bankTags)
	reads, err := b.audit(tag)
	if err != nil {
		return
	}
	b.serial++
	accounts, amount, receipt := b.r.Perm(bankAccounts), 1+b.r.IntN(3), bankAccounts+b.number
	var txn client.Txn
	for i, n := range map[int]int{accounts[0]: bankNumber(reads[accounts[0]].Value) - amount,
		accounts[1]: bankNumber(reads[accounts[1]].Value) + amount, receipt: b.serial} {
		w := client.TxnWrite{Key: bankKeys(tag)[i], Delete: n == 0}
		if n != 0 {
			w.Value = strconv.AppendInt(nil, int64(n), 10)
		}
		txn.Checks = append(txn.Checks, client.Check{Key: w.Key, If: client.IfRevision(reads[i].Revision)})
		txn.Writes = append(txn.Writes, w)
	}
	ctx, cancel := context.WithTimeout(context.Background(), chaosTimeout)
	defer cancel()
	switch _, err := b.client.Transact(ctx, txn); {
	case err == nil:
		b.transfers++
		b.possible[tag] = []int{b.serial}
		b.acked[tag].Store(int64(b.serial))
	case errors.Is(err, wire.ErrInDoubt):
		b.inDoubt++
		b.possible[tag] = append(b.possible[tag], b.serial)
	default:
		b.refused++
	}
}

// bankBackup is a backup, and the transfers that were acknowledged before it began.
type bankBackup struct {
	url   string
	acked [bankTags][bankTellers]int
}

func newBankBackup(url string, tellers []*bankTeller) *bankBackup {
	b := &bankBackup{url: url}
	for tag := range bankTags {
		for i, teller := range tellers {
			b.acked[tag][i] = int(teller.acked[tag].Load())
		}
	}
	return b
}

// check verifies the restored keys, whose names begin with prefix.
func (b *bankBackup) check(c *chaosCluster, prefix string) {
	c.t.Helper()
	reader := c.client(0)
	defer reader.Close()
	for tag := range bankTags {
		var books bankBooks
		for i, key := range bankKeys(tag) {
			c.retry(func() error {
				v, err := reader.Get(c.t.Context(), append([]byte(prefix), key...), client.ReadOptions{})
				if err == nil && len(v.All) > 0 {
					books[i] = bankNumber(v.All[0])
				}
				return err
			})
			if i >= bankAccounts && books[i] < b.acked[tag][i-bankAccounts] {
				c.t.Errorf("%s lacks the acknowledged transfer %d in %s", b.url, b.acked[tag][i-bankAccounts], key)
			}
		}
		if books.total() != 0 {
			c.t.Errorf("%s has half of a transfer in tag %d: %v", b.url, tag, books)
		}
	}
	count(c.t, "transfers restores checked", 1)
}

// retry calls do until it succeeds, for operations that fail while nodes connect or recover.
func (c *chaosCluster) retry(do func() error) {
	c.t.Helper()
	if err := kvdtest.Retry(2*time.Minute, do); err != nil {
		c.t.Fatal(err)
	}
}

// killNodes keeps killing and restarting one or two nodes, and returns the number of kills.
func (c *chaosCluster) killNodes(length time.Duration) (kills int64) {
	for began := time.Now(); time.Since(began) < length && !c.t.Failed(); {
		time.Sleep(time.Duration(500+c.r.IntN(1500)) * time.Millisecond)
		victims := c.r.Perm(len(c.nodes))[:1+c.r.IntN(2)]
		for _, i := range victims {
			c.kill(i)
			kills++
		}
		time.Sleep(time.Duration(c.r.IntN(1500)) * time.Millisecond)
		for _, i := range victims {
			c.start(i)
		}
	}
	return kills
}

// backUpUnderLoad takes an incomplete backup without one node, then complete ones on request, and
// finally starts a scheduled one.
func (c *chaosCluster) backUpUnderLoad(tellers []*bankTeller) (backups []*bankBackup) {
	c.t.Helper()
	c.kill(1)
	err := c.command("backup", c.Path("incomplete"))
	if err == nil || !strings.Contains(err.Error(), "the backup is incomplete") {
		c.t.Errorf("a backup while a node is down: %v", err)
	}
	c.start(1)
	for i := range 3 {
		b := newBankBackup(c.Path(fmt.Sprint("backup", i)), tellers)
		if backups = append(backups, b); i < 2 {
			c.retry(func() error { return c.command("backup", b.url) })
		} else {
			c.retry(func() error { return c.command("node", "settings", "backup="+b.url) })
		}
	}
	return backups
}

// restoreCluster replaces the data of all nodes by a backup.
func (c *chaosCluster) restoreCluster(url string) {
	c.t.Helper()
	for i, n := range c.nodes {
		c.wipe(i)
		if err := c.command("restore", url, "--node", n.ID, "--data", n.Data); err != nil {
			c.t.Fatal(err)
		}
	}
	for i := range c.nodes {
		c.start(i)
	}
	c.retry(func() error { return c.command("node", "recover", "--yes") })
}

// TestClusterTransfers transfers money between the accounts of hash tags while nodes are killed, and
// then while backups are taken. No transaction may read half of a transfer, acknowledged transfers
// must survive, refused ones must not happen, and both kinds of restore must yield whole transfers.
func TestClusterTransfers(t *testing.T) {
	systemTest(t)
	skipUnlessLong(t, "real processes under faults")
	c := newChaosCluster(t, drawSeed(t), 5)
	c.retry(c.makeAtomic)
	ctx, stop := context.WithCancel(t.Context())
	var wg sync.WaitGroup
	var tellers []*bankTeller
	defer wg.Wait()
	defer stop()
	for i := range bankTellers {
		b := &bankTeller{t: t, number: i, client: c.client(i % len(c.nodes)), r: rand.New(rand.NewPCG(c.r.Uint64(), 0))}
		t.Cleanup(func() { _ = b.client.Close() })
		for tag := range bankTags {
			b.possible[tag] = []int{0}
		}
		tellers = append(tellers, b)
		wg.Go(func() {
			for ; ctx.Err() == nil && !t.Failed(); time.Sleep(time.Duration(b.r.IntN(100)) * time.Millisecond) {
				b.transfer()
			}
		})
	}
	c.retry(func() error { // the first transaction needs all members
		if tellers[0].acked[0].Load() == 0 {
			return errors.New("no transfer has succeeded")
		}
		return nil
	})
	count(t, "transfers kills", c.killNodes(max(8*time.Second, *budget)))
	backups := c.backUpUnderLoad(tellers)
	for i, b := range backups {
		prefix := fmt.Sprintf("restored%d/", i)
		c.retry(func() error { return c.command("restore", b.url, "--running", "--prefix", prefix) })
		b.check(c, prefix)
	}
	stop()
	wg.Wait()
	var sums [4]int64
	for _, b := range tellers {
		for tag := range bankTags {
			c.retry(func() error { _, err := b.audit(tag); return err })
		}
		sums = [4]int64{sums[0] + b.transfers, sums[1] + b.inDoubt, sums[2] + b.refused, sums[3] + b.audits}
	}
	for i, what := range []string{"acknowledged", "in doubt", "refused", "audits"} {
		count(t, "transfers "+what, sums[i])
	}
	c.restoreCluster(backups[1].url)
	backups[1].check(c, "")
}
