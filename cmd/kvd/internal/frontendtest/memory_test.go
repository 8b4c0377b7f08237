package frontendtest

import (
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvd/internal/connlimit"
	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/memcached"
	"kvd/cmd/kvprove/testform"
	"kvd/lsm"
	"kvd/lsm/budget"
	"kvd/lsm/vfs"
	"kvd/replication/node"
)

// limited is a node with a memory budget, whose clients connect to frontEnds.
type limited struct {
	*frontEnds
	t        *testing.T
	options  frontend.Options // of a standalone node
	memories []*budget.Memory // of all members; the first is that of frontEnds
}

func startLimited(t *testing.T, fs vfs.FS, o frontend.Options) limited {
	db, err := lsm.Open("/db", lsm.Options{FS: fs, CacheBytes: 1 << 20})
	if err != nil {
		t.Fatal(err)
	}
	if err := node.InitStandalone(db); err != nil {
		t.Fatal(err)
	}
	o.Node = node.New(db, node.Options{Memory: o.Memory})
	o.Store = frontend.Standalone(o.Node)
	f := startFrontEnds(t, o)
	t.Cleanup(func() {
		if err := errors.Join(f.close(), o.Store.Close(), db.Close()); err != nil {
			t.Error(err)
		}
	})
	return limited{f, t, o, []*budget.Memory{o.Memory}}
}

// onEachKindOfNode runs test on a standalone node and on a member of a cluster.
func onEachKindOfNode(t *testing.T, test func(t *testing.T, n limited)) {
	t.Parallel()
	t.Run("standalone", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			test(t, startLimited(t, vfs.NewMem(), frontend.Options{Memory: budget.NewMemory(memoryBytes)}))
		})
	})
	t.Run("cluster", func(t *testing.T) {
		if testing.Short() {
			t.Skip("each refusal simulates two seconds of a cluster")
		}
		synctest.Test(t, func(t *testing.T) {
			c := startClusterWith(t, 1, 3, noFaults, memoryBytes)
			n := limited{frontEnds: c.process(0).frontEnds, t: t}
			for i := range 3 {
				n.memories = append(n.memories, c.process(i).memory)
			}
			test(t, n)
		})
	})
}

// The eighths of the budget from which large requests, and all that need a reservation, are refused.
const forLarge, forAll = 6, 7

// exhaust takes memory on all nodes, until the result is called.
func (n limited) exhaust(eighths int64) (release func()) {
	var others []*budget.Account
	for _, m := range n.memories {
		a := m.NewAccount(nil)
		a.Charge(m.Limit() / 8 * eighths)
		others = append(others, a)
	}
	return func() {
		for _, a := range others {
			a.Close()
		}
	}
}

func (n limited) expectNoReservations(after string) {
	n.t.Helper()
	time.Sleep(100 * time.Millisecond) // for the last replica
	for i, m := range n.memories {
		// INFO counts the keys in the background.
		for end := time.Now().Add(time.Minute); m.Metrics().UsedBytes != 0 && time.Now().Before(end); {
			time.Sleep(100 * time.Millisecond)
		}
		if used := m.Metrics().UsedBytes; used != 0 {
			n.t.Fatalf("node %d holds %d bytes after %.80s", i, used, after)
		}
	}
}

func encodeRedis(args ...string) string {
	var out strings.Builder
	fmt.Fprintf(&out, "*%d\r\n", len(args))
	for _, a := range args {
		fmt.Fprintf(&out, "$%d\r\n%s\r\n", len(a), a)
	}
	return out.String()
}

func (c *connection) redis(args ...string) redisValue {
	c.send(encodeRedis(args...))
	return c.readRedis()
}

func (v redisValue) isTryAgain() bool {
	return v.marker == '-' && strings.HasPrefix(v.text, "TRYAGAIN")
}

// large is more than a connection can hold without a reservation.
var large = strings.Repeat("v", 66<<10)

// redisForms returns commands for an entry of COMMAND, on a large string and on a large hash. Their other
// arguments are small or large.
func redisForms(entry redisValue) (forms [][]string) {
	name, arity := entry.items[0].text, number(entry.items[1].text)
	first, last, step := number(entry.items[3].text), number(entry.items[4].text), number(entry.items[5].text)
	for _, key := range []string{"{t}string", "{t}hash"} {
		for _, filler := range []string{"1", large} {
			args := slices.Repeat([]string{filler}, max(arity, -arity))
			args[0] = name
			for i := first; i > 0 && i < len(args) && (last < 0 || i <= last); i += step {
				args[i] = []string{key, "{t}other"}[min(i-first, 1)]
			}
			if !slices.ContainsFunc(forms, func(f []string) bool { return slices.Equal(f, args) }) {
				forms = append(forms, args)
			}
		}
	}
	return forms
}

func fillKeys(c *connection) {
	c.redis("del", "{t}other", "{t}hash")
	c.redis("set", "{t}string", large)
	c.redis("hset", "{t}hash", "1", large)
}

func describeKeys(c *connection) string {
	return fmt.Sprint(c.redis("get", "{t}string"), c.redis("hgetall", "{t}hash"), c.redis("exists", "{t}other"),
		c.redis("ttl", "{t}string"), c.redis("ttl", "{t}hash"))
}

// Every command returns its memory. Without memory it either succeeds, or is refused and changes nothing.
func TestEveryRedisCommandReservesAndReleases(t *testing.T) {
	testform.Slow(t)
	onEachKindOfNode(t, func(t *testing.T, n limited) {
		admin := n.dial(viaRedis)
		fillKeys(admin)
		filled := describeKeys(admin)
		const writeAndAmplify = "redis.call('set', KEYS[1], 'v') return string.rep('v', 1e6)"
		mustBeRefused := [][]string{
			{"setrange", "{t}other", "1000000", "v"}, {"setbit", "{t}other", "8000000", "1"},
			{"append", "{t}string", "v"}, {"getset", "{t}string", "v"}, {"hgetall", "{t}hash"},
			{"hrandfield", "{t}hash", "-100000"}, {"mget", "{t}string", "{t}string"}, {"get", "{t}string"},
			{"script", "load", strings.Repeat("f = function() end ", 100) + "--" + rand.Text()},
			append([]string{"del"}, slices.Repeat([]string{"{t}string"}, 4000)...),
		}
		for _, key := range []string{"{t}other", "a", "b", "c", "d"} { // at different leaders
			mustBeRefused = append(mustBeRefused, []string{"eval", writeAndAmplify, "1", key})
		}
		forms := slices.Clone(mustBeRefused)
		for _, entry := range admin.redis("command").items {
			if isLong || len(n.memories) == 1 || strings.HasPrefix(entry.items[0].text, "get") {
				forms = append(forms, redisForms(entry)...)
			}
		}
		for i, args := range forms {
			c, name := n.dial(viaRedis), fmt.Sprintf("%.20q", args[:min(len(args), 4)])
			release := n.exhaust(forAll)
			r := c.redis(args...)
			release()
			switch {
			case r.isTryAgain():
				if describeKeys(admin) != filled || admin.redis("exists", "a", "b", "c", "d").text != "0" {
					t.Errorf("%s was refused, but has changed a key", name)
				}
				if r = c.redis(args...); r.isTryAgain() || c.err != nil {
					t.Errorf("%s with memory: %.80s, %v", name, r.text, c.err)
				}
			case i < len(mustBeRefused), slices.Contains(args, large), c.err != nil:
				t.Errorf("%s without memory: %.80s, %v", name, r.text, c.err)
			}
			n.expectNoReservations(name)
			admin.redis("del", "a", "b", "c", "d")
			fillKeys(admin)
		}
	})
}

func TestEveryMemcachedCommandReservesAndReleases(t *testing.T) {
	testform.Slow(t)
	onEachKindOfNode(t, func(t *testing.T, n limited) {
		admin, c := n.dial(viaRedis), n.dial(viaMemcached)
		var requests []string
		for _, info := range memcached.Commands() {
			line := map[string]string{"cas": "cas k 0 0 SIZE 1", "ms": "ms k SIZE", "mg": "mg k v",
				"gat": "gat 0 k", "gats": "gats 0 k"}[info.Name]
			switch {
			case line != "":
			case info.HasValue:
				line = info.Name + " k 0 0 SIZE"
			case info.HasManyKeys:
				line = info.Name + " k"
			default:
				continue
			}
			if info.HasValue {
				line = strings.Replace(line, "SIZE", fmt.Sprint(len(large)), 1) + "\r\n" + large
			}
			requests = append(requests, line+"\r\n")
		}
		requests = append(requests, "get"+strings.Repeat(" absent", 2000)+"\r\n",
			"get"+strings.Repeat(" "+strings.Repeat("k", 250), 1000)+"\r\n")
		for _, request := range requests {
			admin.redis("set", "k", "old"+large)
			release := n.exhaust(forAll)
			c.send(request + "mn\r\n")
			if r, next := c.readLine(), c.readLine(); !strings.HasPrefix(r, "SERVER_ERROR") || next != "MN" {
				t.Fatalf("%.20q without memory: %.80q, then %.80q", request, r, next)
			}
			release()
			if admin.redis("get", "k").text != "old"+large {
				t.Errorf("%.20q was refused, but has changed the key", request)
			}
			c.send(request + "mn\r\n")
			for line := ""; line != "MN" && c.err == nil; {
				if line = c.readLine(); strings.Contains(line, "ERROR") {
					t.Errorf("%.20q with memory: %s", request, line)
				}
			}
			n.expectNoReservations(request)
		}
	})
}

func TestRefusedBinaryPacketIsSkipped(t *testing.T) {
	testform.Slow(t)
	onEachKindOfNode(t, func(t *testing.T, n limited) {
		packet := func(opcode byte, extras, key, value string) string {
			size := len(extras) + len(key) + len(value)
			header := [24]byte{0x80, opcode, 3: byte(len(key)), byte(len(extras)),
				9: byte(size >> 16), byte(size >> 8), byte(size)}
			return string(header[:]) + extras + key + value
		}
		const set, noop, noMemory = 0x01, 0x0a, 0x82
		defer n.exhaust(forAll)()
		c := n.dial(viaMemcached)
		c.send(packet(set, "\x00\x00\x00\x00\x00\x00\x00\x00", "k", large) + packet(noop, "", "", ""))
		for _, want := range [][2]byte{{set, noMemory}, {noop, 0}} {
			var header [24]byte
			if _, err := io.ReadFull(c.in, header[:]); err != nil || [2]byte{header[1], header[7]} != want {
				t.Fatalf("% x, %v, want opcode and status % x", header, err, want)
			}
			_, _ = c.in.Discard(int(header[11]))
		}
	})
}

// The value is refused before most of it has arrived.
func TestFlagDoesNotFollowAValueThatLackedMemory(t *testing.T) {
	testform.Slow(t)
	onEachKindOfNode(t, func(t *testing.T, n limited) {
		defer n.exhaust(forLarge)()
		large := strings.Repeat("v", 500<<10)
		for p, set := range map[protocol]string{viaRedis: "SET", viaMemcached: "set"} {
			c, ready := n.dial(p), set+" ready-"+set+" 1"
			if r := c.pipeline(set+" data "+large, ready); r.has(executed) {
				t.Errorf("%s: %.200s", p, r.texts())
			}
			if data, retry := c.call(set+" data "+large), c.call(ready); data.outcome != notExecuted ||
				retry.outcome != executed {
				t.Errorf("%s without a pipeline: %.80s, %.80s", p, data.text, retry.text)
			}
		}
	})
}

func TestSmallCommandsPassBetweenRefusedOnes(t *testing.T) {
	testform.Slow(t)
	onEachKindOfNode(t, func(t *testing.T, n limited) {
		c := n.dial(viaRedis)
		large := strings.Repeat("v", budget.SmallBytes)
		c.redis("set", "{t}string", large)
		c.redis("set", "medium", large[:30<<10])
		c.redis("set", "n", "7")
		defer n.exhaust(forLarge)()
		began := time.Now()
		// A cluster retries a refused read until its deadline, and then skips the rest of the pipeline.
		rounds := 10
		if len(n.memories) > 1 {
			rounds = 1
		}
		c.send(encodeRedis("set", "k", large) + "del" + strings.Repeat(" k", 5000) + "\r\n" +
			strings.Repeat("get {t}string\r\nget n\r\nincr n\r\nping\r\n", rounds))
		set, del := c.readRedis(), c.readRedis()
		if !set.isTryAgain() || !del.isTryAgain() {
			t.Error("a large command was accepted")
		}
		for i := range rounds {
			// A write must not overtake the refused ones.
			get, small, incr, ping := c.readRedis(), c.readRedis(), c.readRedis(), c.readRedis()
			if !get.isTryAgain() || small.text != "7" || !incr.isTryAgain() || ping.text != "PONG" {
				t.Fatalf("round %d: %.80s; %s; %s; %s", i, get.text, small.text, incr.text, ping.text)
			}
		}
		if r := c.redis("incr", "n"); r.text != "8" {
			t.Errorf("INCR after the pipeline: %s", r.text)
		}
		if took := time.Since(began); took > 2*budget.MaxWait+frontend.StoreTimeout {
			t.Errorf("the pipeline took %v", took)
		}
		if r := c.redis("del", "medium"); r.text != "1" {
			t.Errorf("DEL: %s", r.text)
		}
	})
}

func TestTransactionHoldsMemoryUntilItEnds(t *testing.T) {
	testform.Slow(t)
	onEachKindOfNode(t, func(t *testing.T, n limited) {
		c := n.dial(viaRedis)
		for _, end := range []string{"exec", "discard", "reset"} {
			c.redis("multi")
			c.redis("set", "k", large)
			c.redis("set", "other", large)
			if synctest.Wait(); n.memories[0].Metrics().UsedBytes < int64(2*len(large)) {
				t.Error("the queued commands are not reserved")
			}
			if r := c.redis(end); r.marker == '-' {
				t.Error(r.text)
			}
			n.expectNoReservations(end)
		}
		defer n.exhaust(forAll)()
		c.redis("multi")
		for range 100 {
			c.redis("set", "new", large[:4000])
		}
		if r := c.redis("exec"); !strings.HasPrefix(r.text, "EXECABORT") || c.redis("exists", "new").text != "0" {
			t.Errorf("EXEC after a refused command: %.80s", r.text)
		}
	})
}

func TestRepeatedReadsOfAKeyCountOnce(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := startClusterWith(t, 1, 1, noFaults, memoryBytes).process(0).dial(viaRedis)
		c.redis("setbit", "k", "2000000", "1")
		for _, command := range [][]string{{"getbit", "k", "1"}, {"setbit", "k", "1", "1"}} {
			c.redis("multi")
			for range 400 {
				c.redis(command...)
			}
			if r := c.redis("exec"); len(r.items) != 400 {
				t.Errorf("%s: %s", command[0], r.text)
			}
		}
	})
}

func TestScanWithoutMemoryIsRefusedPromptly(t *testing.T) {
	testform.Slow(t)
	onEachKindOfNode(t, func(t *testing.T, n limited) {
		c := n.dial(viaRedis)
		if r := c.redis("set", large[:60<<10], large); r.text != "OK" { // a cluster counts keys without their values
			t.Fatal(r.text)
		}
		defer n.exhaust(forAll)()
		began := time.Now()
		if r := c.redis("dbsize"); !r.isTryAgain() || time.Since(began) > frontend.StoreTimeout {
			t.Errorf("%s after %v", r.text, time.Since(began))
		}
	})
}

func TestRefusedWatchAbortsTheTransaction(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		n := startLimited(t, vfs.NewMem(), frontend.Options{Memory: budget.NewMemory(8 << 20)})
		c, watch := n.dial(viaRedis), append([]string{"watch"}, slices.Repeat([]string{large[:100]}, 900)...)
		for _, request := range []string{encodeRedis(watch...), "watch" + strings.Repeat(" k", 2000) + "\r\n"} {
			release := n.exhaust(forAll)
			c.send(request + "multi\r\nset k v\r\nexec\r\n")
			replies := []redisValue{c.readRedis(), c.readRedis(), c.readRedis(), c.readRedis()}
			if !replies[0].isTryAgain() || replies[3].text != "nil" {
				t.Errorf("%.20q: %v", request, replies)
			}
			release()
		}
	})
}

// The budget is that of the smallest node. Clients that neither finish their commands nor read their
// replies take all of it, and lose it to a client that does.
func TestSlowClientsAreEvicted(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		m := budget.NewMemory(38 << 20)
		n := startLimited(t, vfs.NewMem(), frontend.Options{Memory: m})
		largest := strings.Repeat("v", 8<<20)
		c := n.dial(viaRedis)
		c.redis("set", "k", largest)
		for _, request := range []string{encodeRedis("set", "k", largest)[:100<<10], "get k\r\nget k\r\n",
			"multi\r\n" + encodeRedis("set", "k", largest[:4<<20])} {
			evicted := m.Metrics().Evicted
			for range 3 {
				n.dial(viaRedis).send(request)
			}
			time.Sleep(time.Second)
			began := time.Now()
			for c.redis("set", "k", largest).isTryAgain() {
				if time.Since(began) > 4*budget.EvictAfter {
					t.Fatalf("%.20q blocks other clients", request)
				}
			}
			if m.Metrics().Evicted == evicted {
				t.Errorf("%.20q: no client was evicted", request)
			}
			if r := c.redis("get", "k"); r.text != largest {
				t.Errorf("%.80s", r.text)
			}
			time.Sleep(2 * time.Minute)
		}
	})
}

// Together the commands need several times the budget. They take turns, and none is refused.
func TestConcurrentLargeCommandsAllFinish(t *testing.T) {
	testform.Slow(t)
	if testing.Short() {
		t.Skip("moves hundreds of megabytes")
	}
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		n := startLimited(t, vfs.NewMem(), frontend.Options{Memory: budget.NewMemory(16 << 20)})
		value := strings.Repeat("v", 1<<20)
		var clients sync.WaitGroup
		for i := range 30 {
			clients.Go(func() {
				c, key := n.dial(viaRedis), fmt.Sprint("k", i)
				for _, args := range [][]string{{"set", key, value}, {"append", key, "w"}, {"get", key}} {
					if r := c.redis(args...); r.marker == '-' || args[0] == "get" && r.text != value+"w" {
						t.Errorf("%s: %.80s", args[0], r.text)
					}
				}
			})
		}
		clients.Wait()
		n.expectNoReservations("all commands")
	})
}

func TestAnonymousClientsReserveNothingAndAreReplaced(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		pool := connlimit.NewPool(2, 1<<30)
		n := startLimited(t, vfs.NewMem(), frontend.Options{Password: "secret", Connections: pool,
			Memory: budget.NewMemory(1 << 20)})
		user, anonymous := n.dial(viaRedis), n.dial(viaRedis)
		user.redis("auth", "secret")
		anonymous.redis("ping")
		anonymous.send("*3\r\n$4\r\nauth\r\n$4000\r\n")
		n.expectNoReservations("an incomplete AUTH")
		time.Sleep(2 * time.Second)

		next := n.dial(viaMemcached)
		if anonymous.readRedis(); anonymous.err == nil {
			t.Error("the anonymous connection is still open")
		}
		next.send("set login 0 0 14\r\ndefault secret\r\n")
		next.readLine()
		time.Sleep(2 * time.Second)
		if r := n.dial(viaRedis).readRedis(); r.text != "ERR max number of clients reached" {
			t.Errorf("Redis beyond the limit: %q", r.text)
		}
		if line := n.dial(viaMemcached).readLine(); line != "ERROR Too many open connections" {
			t.Errorf("memcached beyond the limit: %q", line)
		}
		info := user.redis("info", "clients", "stats").text
		if !strings.Contains(info, "maxclients:2\r") || !strings.Contains(info, "rejected_connections:2\r") {
			t.Error(info)
		}
		_ = next.Close()
		if time.Sleep(5 * time.Second); pool.Metrics().Open != 1 {
			t.Errorf("%+v", pool.Metrics())
		}
	})
}
