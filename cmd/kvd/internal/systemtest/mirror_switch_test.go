package systemtest

import (
	"bufio"
	"context"
	"fmt"
	"math/rand/v2"
	"net"
	"os"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/client"
)

// The accounts of a bank are strings, fields of a large hash and members of a large sorted set, all
// with one hash tag. Their sum is 0. Each transfer also adds a key, so the mirror never knows all
// changed keys of a busy bank. In these scripts, KEYS[1] is the tag and the number of transfers.
const (
	banks    = 2
	bankHead = `local t = KEYS[1] local function name(i) return string.rep('m', 300) .. i end `
	fillBank = bankHead + `for i = ARGV[1] + 0, ARGV[1] + 99 do
		redis.call('HSET', t .. 'hash', name(i), 0) redis.call('ZADD', t .. 'sorted', 0, name(i)) end return 0`
	transferInBank = bankHead + `local n = redis.call('INCR', t) redis.call('SET', t .. 'receipt' .. n, 1)
		redis.call('DECRBY', t .. n % 5, 2 * n) redis.call('HINCRBY', t .. 'hash', name(ARGV[1]), n)
		redis.call('ZINCRBY', t .. 'sorted', n, name(ARGV[1])) return n`
	// auditBank returns the number of transfers, or -1 if the bank is inconsistent.
	auditBank = bankHead + `local n, sum = tonumber(redis.call('GET', t) or 0), 0
		for i = 0, 4 do sum = sum + (redis.call('GET', t .. i) or 0) end
		for _, v in ipairs(redis.call('HVALS', t .. 'hash')) do sum = sum + v end
		local z = redis.call('ZRANGE', t .. 'sorted', 0, -1, 'WITHSCORES')
		for i = 2, #z, 2 do sum = sum + z[i] end
		local receipts = redis.call('EXISTS', t .. 'receipt' .. n, t .. 'receipt' .. (n + 1))
		if sum ~= 0 or #z ~= 800 or receipts ~= math.min(n, 1) then return -1 end return n`
	bankMembers = 400
)

// TestMirrorKeepsTransactionsAcrossSwitches audits the target while nodes and the mirror are killed,
// after the loss of the source, and after a planned return. -budget is the time in each direction.
func TestMirrorKeepsTransactionsAcrossSwitches(t *testing.T) {
	systemTest(t)
	if testform.Race && *budget == 0 {
		t.Skip("real processes")
	}
	skipUnlessLong(t, "real processes under faults")
	t.Parallel()
	s := &bankSites{mirrorSites: newMirrorSites(t, drawSeed(t), true, "atomic")}
	east, west := s.source, s.target
	s.shareUsers()
	s.noteAddresses()
	for i := range banks * bankMembers / 100 {
		s.mustEval(east, fillBank, i%banks, i/banks*100)
	}
	stop := s.runBanks(s.run("atomic"))
	first := s.fencingToken(east)
	time.Sleep(time.Duration(east.r.IntN(1000)) * time.Millisecond)
	for i := range east.nodes {
		east.kill(i)
	}
	s.promote()
	stop()
	s.audit(west)
	second := s.fencingToken(west)

	for i := range east.nodes {
		east.start(i)
	}
	s.noteAddresses()
	s.source, s.target = west, east
	s.runBanks(s.run("atomic", "--overwrite"))()
	want := s.audit(west)
	s.mustControl("wait", "atomic")
	s.promote()
	if got := s.audit(east); got != want {
		t.Errorf("after the planned switch, the banks have %v transfers instead of %v", got, want)
	}
	if third := s.fencingToken(east); first >= second || second >= third {
		t.Errorf("the fencing tokens are %d, %d and %d", first, second, third)
	}
	t.Logf("%d audits of a target have seen %d states; %v transfers", s.audits.Load(), s.states.Load(), want)
}

type bankSites struct {
	*mirrorSites
	rootToken      string
	redisAddrs     sync.Map // by *chaosNode
	audits, states atomic.Int64
}

// shareUsers gives the source the users and tokens of the target.
func (s *bankSites) shareUsers() {
	s.admin(s.source, "user", "add", "root", "--admin", "--token-in", s.tokenFile("root"))
	s.admin(s.source, "user", "add", "atomic", "--read-write", "atomic/", "--read-write", "kvd-mirror/",
		"--token-in", s.tokenFile("atomic"))
	s.sharesUsers = true
	s.admin(s.source, "auth", "enable")
	token, err := os.ReadFile(s.tokenFile("root"))
	if err != nil {
		s.t.Fatal(err)
	}
	s.rootToken = strings.TrimSpace(string(token))
}

func (s *bankSites) noteAddresses() {
	for _, c := range []*chaosCluster{s.source, s.target} {
		for _, n := range c.nodes {
			s.redisAddrs.Store(n, n.Ready.Redis)
		}
	}
}

// eval runs a script at a random node, as a load balancer would choose it.
func (s *bankSites) eval(c *chaosCluster, script string, bank, arg int) (int64, error) {
	addr, _ := s.redisAddrs.Load(c.nodes[rand.IntN(len(c.nodes))])
	conn, err := net.Dial("tcp", addr.(string))
	if err != nil {
		return 0, err
	}
	defer conn.Close()
	_ = conn.SetDeadline(time.Now().Add(time.Minute))
	fmt.Fprintf(conn, "AUTH %s\r\nEVAL %q 1 {bank%d} %d\r\n", s.rootToken, script, bank, arg)
	replies := bufio.NewReader(conn)
	_, _ = replies.ReadString('\n') // a failure shows in the second reply
	line, _ := replies.ReadString('\n')
	if strings.Contains(line, "corrupt") {
		s.t.Error(line)
	}
	return strconv.ParseInt(strings.Trim(line, ":\r\n"), 10, 64)
}

func (s *bankSites) mustEval(c *chaosCluster, script string, bank, arg int) (n int64) {
	c.retry(func() (err error) {
		n, err = s.eval(c, script, bank, arg)
		return err
	})
	return n
}

func (s *bankSites) audit(c *chaosCluster) (transfers [banks]int64) {
	s.t.Helper()
	for bank := range transfers {
		if transfers[bank] = s.mustEval(c, auditBank, bank, 0); transfers[bank] < 0 {
			s.t.Fatalf("bank %d is inconsistent", bank)
		}
	}
	return transfers
}

// runBanks kills processes while clients write the source and audit the target. The clients go on
// until stop is called.
func (s *bankSites) runBanks(mirror *mirrorProcess) (stop func()) {
	s.mustControl("wait", "atomic")
	ctx, cancel := context.WithCancel(s.t.Context())
	var running sync.WaitGroup
	stop = func() { cancel(); running.Wait() }
	s.t.Cleanup(stop)
	source, target := s.source, s.target
	for bank := range banks {
		running.Go(func() {
			for ; ctx.Err() == nil; time.Sleep(15 * time.Millisecond) {
				_, _ = s.eval(source, transferInBank, bank, rand.IntN(bankMembers)) // any outcome is valid
			}
		})
		running.Go(func() { s.keepAuditing(ctx, target, bank) })
	}
	for began, again := time.Now(), true; again; again = time.Since(began) < *budget {
		s.awaitProgress()
		i, j := source.r.IntN(3), target.r.IntN(3)
		source.kill(i)
		target.kill(j)
		time.Sleep(time.Duration(source.r.IntN(1500)) * time.Millisecond)
		s.awaitProgress()
		source.start(i)
		target.start(j)
		s.noteAddresses()
		mirror.kill()
		mirror = s.run("atomic")
	}
	s.awaitProgress()
	return stop
}

func (s *bankSites) keepAuditing(ctx context.Context, target *chaosCluster, bank int) {
	for last := int64(0); ctx.Err() == nil; time.Sleep(50 * time.Millisecond) {
		n, err := s.eval(target, auditBank, bank, 0)
		if err != nil {
			continue
		}
		if n < last {
			s.t.Errorf("after %d transfers, an audit of bank %d has returned %d", last, bank, n)
			return
		}
		s.audits.Add(1)
		if n > last {
			s.states.Add(1)
		}
		last = n
	}
}

// awaitProgress waits until the target has had further states, although the banks are never quiet.
func (s *bankSites) awaitProgress() {
	want := s.states.Load() + banks + 1
	s.target.retry(func() error {
		if s.states.Load() < want && !s.t.Failed() {
			return fmt.Errorf("the target stays at %d states", s.states.Load())
		}
		return nil
	})
}

func (s *bankSites) promote() {
	s.t.Helper()
	if status := s.mustControl("promote", "atomic"); len(status.Inconsistent) > 0 || status.HasMore {
		s.t.Errorf("the status is %+v", status)
	}
}

func (s *bankSites) fencingToken(c *chaosCluster) (version uint64) {
	at := s.dial(c)
	c.retry(func() error {
		written, err := at.Put(s.t.Context(), []byte("atomic/lock"), nil, client.WriteOptions{})
		version = written.Version
		return err
	})
	return version
}
