package redis

import (
	"context"
	"crypto/tls"
	"fmt"
	"net"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvd/internal/abandon"
	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/storetest"
	"kvd/cmd/kvd/internal/frontend/tcp"
	"kvd/replication/access"
	"kvd/replication/client"
)

const (
	noAuth    = "-" + string(errNoAuth)
	noKey     = "-" + string(errNoKeyPermission)
	wrongPass = "-" + string(errWrongPass)
	unlock    = "if redis.call('get',KEYS[1]) == ARGV[1] then return redis.call('del',KEYS[1]) else return 0 end"
)

// samples are commands by what they need. They repeat the rules on purpose, so that a mistake in the
// command table fails the matrix.
var samples = map[string]string{
	"nothing": "QUIT; RESET; AUTH " + storetest.Token("stranger") +
		"; HELLO 2 AUTH stranger " + storetest.Token("stranger"),
	"user": `PING; ECHO x; TIME; SELECT 0; HELLO; CLIENT INFO; CLIENT LIST; ACL WHOAMI; ACL LIST; INFO; CONFIG GET *;
		COMMAND COUNT; CLUSTER NODES; READONLY; READWRITE; MULTI; EXEC; DISCARD; UNWATCH; SCRIPT EXISTS 0;
		FUNCTION LIST; RANDOMKEY; GET; SCAN x`,
	"read": `GET a/k; STRLEN a/k; GETRANGE a/k 0 -1; SUBSTR a/k 0 -1; MGET a/k a/new a/k; GETBIT a/k 1; BITCOUNT a/k;
		EXISTS a/k a/new; TOUCH a/k a/new; TYPE a/k; MEMORY USAGE a/k; TTL a/k; PTTL a/k; EXPIRETIME a/k;
		PEXPIRETIME a/k; HGET a/k f; HMGET a/k f; HGETALL a/k; HKEYS a/k; HVALS a/k; HEXISTS a/k f; HLEN a/k;
		HSTRLEN a/k f; HRANDFIELD a/k; HSCAN a/k 0; WATCH a/k a/new; KEYS a/*; SCAN 0 MATCH a/s?c*;
		SCARD a/k; SISMEMBER a/k m; SMISMEMBER a/k m; SMEMBERS a/k; SRANDMEMBER a/k; SSCAN a/k 0; SUNION a/k a/new;
		SINTER a/k a/new; SDIFF a/k a/new; SINTERCARD 2 a/k a/new; ZUNION 2 a/k a/new; ZINTER 2 a/k a/new;
		ZDIFF 2 a/k a/new; ZCARD a/k; ZSCORE a/k m; ZMSCORE a/k m; ZRANK a/k m; ZREVRANK a/k m; ZRANDMEMBER a/k;
		ZSCAN a/k 0; ZRANGE a/k 0 1; ZREVRANGE a/k 0 1; ZRANGEBYSCORE a/k 0 1; ZREVRANGEBYSCORE a/k 1 0;
		ZRANGEBYLEX a/k - +; ZREVRANGEBYLEX a/k + -; ZCOUNT a/k 0 1; ZLEXCOUNT a/k - +; LLEN a/k; LINDEX a/k 0;
		LRANGE a/k 0 1; LPOS a/k e; DUMP a/k;
		SCAN 0 MATCH * MATCH a/*; EVAL_RO "return redis.call('get',KEYS[1])" 1 a/k; EVALSHA_RO 00 1 a/k`,
	"write": `SET a/k v; SET a/k v EX 9; SET a/k v KEEPTTL; SETEX a/k 9 v; PSETEX a/k 9 v; MSET a/k v a/new v;
		MSETEX 2 a/k v a/new v EX 9; DEL a/k a/new; UNLINK a/new a/k; DELEX a/k`,
	"both": `SET a/k v GET; SET a/k v EX 9 GET; SET a/new v NX; SET a/k v XX; SET a/k v IFEQ secret; SETNX a/new v;
		GETSET a/k v; GETDEL a/k; GETEX a/k EX 9; APPEND a/k v; SETRANGE a/k 0 v; MSETNX a/new v a/k v;
		MSETEX 1 a/new v NX; SETBIT a/k 1 0; INCR a/new; DECR a/new; INCRBY a/new 1; DECRBY a/new 1;
		INCRBYFLOAT a/new 1; DELEX a/k IFEQ secret; DELIFEQ a/k secret; EXPIRE a/k 9; PEXPIRE a/k 9; EXPIREAT a/k 9;
		PEXPIREAT a/k 9; PERSIST a/k; RENAME a/k a/new; RENAMENX a/k a/new; COPY a/k a/new; COPY a/k a/new REPLACE;
		HSET a/new f v; HMSET a/new f v; HSETNX a/new f v; HDEL a/k f; HINCRBY a/new f 1; HINCRBYFLOAT a/new f 1;
		SADD a/new m; SREM a/k m; SPOP a/k; SMOVE a/k a/new m; SUNIONSTORE a/new a/k a/k; SINTERSTORE a/new a/k;
		SDIFFSTORE a/new a/k; ZUNIONSTORE a/new 2 a/k a/k; ZINTERSTORE a/new 1 a/k; ZDIFFSTORE a/new 1 a/k;
		ZADD a/new 1 m; ZINCRBY a/new 1 m; ZREM a/k m; ZPOPMIN a/k; ZPOPMAX a/k; ZRANGESTORE a/new a/k 0 1;
		ZREMRANGEBYRANK a/k 0 1; ZREMRANGEBYSCORE a/k 0 1; ZREMRANGEBYLEX a/k - +; LPUSH a/new e; RPUSH a/new e;
		LPUSHX a/k e; RPUSHX a/k e; LPOP a/k; RPOP a/k; LSET a/k 0 e; LINSERT a/k BEFORE e f; LREM a/k 0 e;
		LTRIM a/k 0 1; LMOVE a/k a/new LEFT LEFT; RPOPLPUSH a/k a/new; RESTORE a/new 0 x;
		EVAL "` + unlock + `" 2 a/k a/new secret; EVALSHA ` + hashOf(unlock) + ` 1 a/k secret`,
	"admin": `FLUSHDB; FLUSHALL; SCRIPT FLUSH; DBSIZE; KEYS *; KEYS a*; KEYS [a]/*; SCAN 0; SCAN 0 MATCH a/* MATCH *`,
}

func samplesOf(need string) (lines []string) {
	for line := range strings.SplitSeq(samples[need], ";") {
		lines = append(lines, strings.TrimSpace(line))
	}
	return lines
}

func nameOf(line string) string { return strings.ToLower(strings.Fields(line)[0]) }

func TestEveryCommandHasARuleAndASample(t *testing.T) {
	hasSample := map[string]bool{"fault": true, "half": true} // other tests add them
	for need := range samples {
		for _, line := range samplesOf(need) {
			hasSample[nameOf(line)] = true
		}
	}
	for name, c := range commands {
		if !c.rule.isDeclared() || !hasSample[name] {
			t.Errorf("%s needs a rule in the command table, and an entry in samples", name)
		}
	}
}

func start(t *testing.T, o Options, users *storetest.Users) *Server {
	o.Flush, o.Auth = true, users.Auth()
	d := New(o)
	if err := d.Listen("127.0.0.1:0"); err != nil {
		t.Fatal(err)
	}
	d.Start()
	t.Cleanup(func() { _ = d.Close() })
	return d
}

func dialAs(t *testing.T, d *Server, name string) *terminal {
	c := dial(t, d)
	story(t, c, "AUTH "+storetest.Token(name)+" => +OK")
	return c
}

// connOf returns a connection for a session that the test drives itself.
func connOf(t testing.TB, d *Server) *tcp.Conn {
	return &tcp.Conn{Conn: dial(t, d).Conn, FreeBytes: 64 << 10, Context: t.Context(), Client: new(abandon.Conn)}
}

func isDenial(reply string) bool {
	return strings.HasPrefix(reply, "-NOPERM ") || strings.HasPrefix(reply, "-NOAUTH ")
}

func TestAuthorizationMatrix(t *testing.T) {
	storetest.EachStore(t, func(t *testing.T, o Options) {
		users := storetest.NewUsers(t).Enable()
		m := matrix{t: t, users: users, server: start(t, o, users), open: map[string]*terminal{}}
		for need := range samples {
			for _, line := range samplesOf(need) {
				m.check(line, need)
			}
		}
	})
}

type matrix struct {
	t      *testing.T
	users  *storetest.Users
	server *Server
	open   map[string]*terminal
}

func (m *matrix) connection(caller storetest.Caller) *terminal {
	if m.open[caller.Name] == nil {
		c := dial(m.t, m.server)
		m.users.LogIn(caller, func(token string) { story(m.t, c, "AUTH "+token+" => +OK") })
		m.open[caller.Name] = c
	}
	return m.open[caller.Name]
}

func (m *matrix) check(line, need string) {
	isUnchanged := storetest.Seed(m.t, m.server.o.Store)
	for _, caller := range storetest.Callers {
		if !caller.May(need) {
			m.checkDenied(caller, line)
		} else if caller.Name == "updater" { // each key is checked, not only the first
			words := strings.Split(line, " ")
			for i, word := range words {
				if key, isKey := strings.CutPrefix(word, "a/"); isKey {
					foreign := slices.Concat(words[:i], []string{"b/" + key}, words[i+1:])
					m.checkDenied(caller, strings.Join(foreign, " "))
				}
			}
		}
	}
	if !isUnchanged() {
		m.t.Errorf("%s has changed data although it was denied", line)
	}
	for _, caller := range storetest.Callers {
		if !caller.May(need) {
			continue
		}
		reply := m.connection(caller).do(line)
		if isDenial(reply) || strings.Contains(reply, string(errUndeclaredKey)) ||
			!caller.May("read") && strings.Contains(reply, storetest.Secret) {
			m.t.Errorf("%s as %s: %s", line, caller.Name, reply)
		}
		m.users.CheckAudit(caller, line, strings.Contains(line, "FLUSH"))
		if need == "nothing" || line == "MULTI" || nameOf(line) == "watch" { // it has changed the connection
			delete(m.open, caller.Name)
		}
	}
}

func (m *matrix) checkDenied(caller storetest.Caller, line string) {
	c, code := m.connection(caller), "-NOAUTH "
	if caller.May("user") {
		code = "-NOPERM "
	}
	if reply := c.do(line); !strings.HasPrefix(reply, code) || strings.Contains(reply, storetest.Secret) {
		m.t.Errorf("%s as %s: %s, want %s", line, caller.Name, reply, code)
	}
	m.users.CheckAudit(caller, line, strings.Contains(line, "FLUSH"))
	if caller.May("user") {
		c.Send("MULTI\r\n" + line + "\r\nEXEC\r\n")
		if got := []string{c.reply(), c.reply(), c.reply()}; !isDenial(got[1]) || got[2] != "-"+string(errAborted) {
			m.t.Errorf("%s as %s in a transaction: %q", line, caller.Name, got)
		}
		m.users.TakeLog()
	}
}

func TestCommandWithoutRuleOrWithUndeclaredKeyFails(t *testing.T) {
	eachWay(t, func(t *testing.T, d *Server) {
		s := d.open(connOf(t, d)).(*session)
		run := func(c command, args ...string) string {
			r := request{command: &c}
			for _, arg := range args {
				r.args = append(r.args, []byte(arg))
			}
			s.Out = nil
			if err := s.ExecuteBatches([]request{r}); err != nil {
				t.Fatal(err)
			}
			return string(s.Out)
		}
		if got := run(command{keys: one, flags: writes, on: set}, "new", "a", "1"); !isDenial(got) {
			t.Errorf("without a rule: %q", got)
		}
		got := run(command{keys: one, flags: writes, rule: canWrite, on: mset}, "new", "a", "1", "b", "2")
		if !strings.Contains(got, string(errUndeclaredKey)) {
			t.Errorf("with an undeclared key: %q", got)
		}
		story(t, dial(t, d), "EXISTS a b => :0")
	})
}

func TestDeniedCommandsOfAPipelineAreSkipped(t *testing.T) {
	storetest.EachStore(t, func(t *testing.T, o Options) {
		d := start(t, o, storetest.NewUsers(t).Enable())
		c := dial(t, d)
		c.Send("GET a/1\r\nAUTH " + storetest.Token("updater") +
			"\r\nSET a/1 x\r\nSET b/1 x\r\nGET a/1\r\nGET b/1\r\n" +
			"INCR a/2\r\nAUTH " + storetest.Token("reader") + "\r\nINCR a/2\r\nGET a/2\r\nRESET\r\nGET a/2\r\n")
		for i, want := range []string{noAuth, "+OK", "+OK", noKey, `"x"`, noKey, ":1", "+OK", noKey, `"1"`, "+RESET",
			noAuth} {
			if got := c.reply(); got != want {
				t.Errorf("reply %d is %s, want %s", i, got, want)
			}
		}
		story(t, dialAs(t, d, "root"), "EXISTS b/1 => :0")
	})
}

func TestExecChecksRightsAgain(t *testing.T) {
	storetest.EachStore(t, func(t *testing.T, o Options) {
		users := storetest.NewUsers(t).Enable()
		d := start(t, o, users)
		const aborted = "-EXECABORT Transaction discarded because of: "
		grant := access.Change{Do: access.GrantRights, Name: "updater",
			Grants: []access.Grant{{Prefix: []byte("atomic/b/"), Rights: access.Read | access.Write}}}
		revoke := grant
		revoke.Do = access.RevokeRights
		c := dialAs(t, d, "updater")
		for _, begin := range []string{"MULTI => +OK\nSET a/1 x => +QUEUED\nSET b/1 x => +QUEUED",
			"WATCH b/1 => +OK\nMULTI => +OK\nSET a/1 x => +QUEUED"} {
			users.Change(grant)
			story(t, c, begin)
			users.Change(revoke)
			story(t, c, "EXEC => "+aborted+noKey[1:])
		}
		story(t, c, `
			WATCH b/1 => `+noKey+`
			MULTI => +OK
			SET a/1 x => +QUEUED
			EXEC => nil array
			MULTI => +OK
			SET a/1 x => +QUEUED
			AUTH `+storetest.Token("reader")+` => +QUEUED
			EXEC => `+aborted+noKey[1:]+`
			AUTH `+storetest.Token("updater")+` => +OK
			MULTI => +OK
			SET a/1 x => +QUEUED`)
		users.Remove("updater")
		story(t, c, "EXEC => "+aborted+noAuth[1:])
		story(t, dialAs(t, d, "root"), "EXISTS a/1 b/1 => :0")
		if n := users.Denied()["redis"]; n != 5 {
			t.Errorf("%d denials were counted, want those of one WATCH and four EXEC commands", n)
		}
	})
}

func TestCopyAndRenameNeedDifferentRightsForEachKey(t *testing.T) {
	users := storetest.NewUsers(t).Enable()
	users.Change(access.Change{Do: access.GrantRights, Name: "stranger", Grants: []access.Grant{
		{Prefix: []byte("atomic/a/"), Rights: access.Read}, {Prefix: []byte("atomic/c/"), Rights: access.Write}}})
	d := serve(t, Options{Auth: users.Auth()})
	storetest.Seed(t, d.o.Store)
	story(t, dialAs(t, d, "stranger"), `
		COPY a/k b/new => :1
		COPY a/k c/k => `+noKey+`
		COPY a/k c/k REPLACE => :1
		COPY c/k b/k REPLACE => `+noKey+`
		RENAME a/k b/k => `+noKey+`
		RENAME c/k b/k => `+noKey+`
		RENAMENX b/k c/k => `+noKey+`
		RENAME b/k c/k => +OK`)
}

func TestForeignCursorDoesNotConfirmItsKey(t *testing.T) {
	d := serve(t, Options{Auth: storetest.NewUsers(t).Enable().Auth()})
	storetest.Seed(t, d.o.Store)
	line := fmt.Sprintf("SCAN %d MATCH a/*", cursorOf(&scanPosition{after: []byte("atomic/b/k")}, false))
	c := dialAs(t, d, "reader")
	before := c.do(line)
	if got := dialAs(t, d, "root").do("SCAN 0 MATCH b/* COUNT 1"); !strings.Contains(got, strings.Fields(line)[1]) {
		t.Fatalf("the cursor was not issued: %s", got)
	}
	if after := c.do(line); after != before || !strings.Contains(after, "a/k") {
		t.Errorf("%s before another user's scan, %s after it", before, after)
	}
}

// interruptedStore calls a function at the end of each scan.
type interruptedStore struct {
	frontend.Store
	interrupt func()
}

func (s interruptedStore) ScanValues(ctx context.Context, lower, upper []byte, limit int, o client.ReadOptions,
	fn func([]byte, client.Values) error) error {
	defer s.interrupt()
	return s.Store.ScanValues(ctx, lower, upper, limit, o, fn)
}

func TestRevocationDuringAScanDiscardsItsResult(t *testing.T) {
	for _, line := range []string{"KEYS *", "SCAN 0", "DBSIZE", "FLUSHDB"} {
		users := storetest.NewUsers(t).Enable()
		store := interruptedStore{frontend.Standalone(storetest.Node(t)), func() { users.Remove("revoked") }}
		isUnchanged := storetest.Seed(t, store)
		story(t, dialAs(t, start(t, Options{Store: store}, users), "revoked"), line+" => "+noAuth)
		if !isUnchanged() {
			t.Errorf("%s has changed data", line)
		}
	}
}

func TestEnablingAndDisablingUsersAffectsOpenConnections(t *testing.T) {
	const password = "0123456789abcdef"
	users := storetest.NewUsers(t)
	open := serve(t, Options{Auth: users.Auth()})
	protected := serve(t, Options{Auth: users.Auth(), Password: password})
	anonymous, large, early, shared := dial(t, open), dial(t, open), dialAs(t, open, "reader"), dial(t, protected)
	story(t, anonymous, "SET b/k v => +OK\nACL WHOAMI => \"default\"")
	story(t, large, "PING => +PONG")
	story(t, shared, "AUTH "+storetest.Token("root")+" => "+wrongPass+"\nAUTH "+password+" => +OK\nGET k => nil")
	if got := anonymous.do("AUTH " + storetest.Token("nobody")); !strings.Contains(got, "without any password") {
		t.Error(got)
	}

	users.Enable()
	story(t, anonymous, "GET b/k => "+noAuth)
	story(t, early, "GET a/k => nil\nGET b/k => "+noKey+"\nACL WHOAMI => \"reader\"")
	story(t, shared, "GET k => "+noAuth+"\nAUTH "+password+" => "+wrongPass)
	story(t, large, "*1000 => -ERR Protocol error: unauthenticated multibulk length")
	user := dialAs(t, protected, "reader")

	users.Change(access.Change{Do: access.Disable})
	story(t, anonymous, `GET b/k => "v"`)
	story(t, user, "GET a/k => "+noAuth)
}

func TestStaleUsersFailClosedAndCanBeRetried(t *testing.T) {
	users := storetest.NewUsers(t).Enable()
	d, policy := serve(t, Options{Auth: users.Auth()}), users.Policy()
	c, retry := dialAs(t, d, "updater"), "-TRYAGAIN "+access.ErrStale.Error()
	users.SetStale()
	story(t, c, "MSET"+strings.Repeat(" a/k v", 20)+" => "+retry+"\nMULTI => +OK\nSET a/k v => "+retry)
	story(t, dial(t, d), "AUTH "+storetest.Token("root")+" => "+retry)
	users.SetPolicy(policy)
	story(t, c, "SET a/k v => +QUEUED\nEXEC => -"+string(errAborted)+"\nGET a/k => nil")
}

func TestTransactionOfANewConnectionIsNotSplitByStaleUsers(t *testing.T) {
	users := storetest.NewUsers(t).Enable()
	server, named := users.Certificates()
	d, policy := serve(t, Options{Auth: users.Auth(), TLS: server}), users.Policy()
	users.SetStale()
	c := &terminal{storetest.Talk(t, tls.Client(dial(t, d).Conn, named("updater")))}
	story(t, c, "MULTI => +OK\nSET a/1 v => -TRYAGAIN "+access.ErrStale.Error())
	users.SetPolicy(policy)
	story(t, c, "SET a/2 v => +QUEUED\nEXEC => -"+string(errAborted)+"\nEXISTS a/1 a/2 => :0")
}

// countingSession counts the requests that its pipeline checks, and executes one for each batch.
type countingSession struct {
	*session
	checked    int
	afterBatch func()
}

func (s *countingSession) CountAuthorized(reqs []request, scope access.Scope) (int, error) {
	s.checked += len(reqs)
	return s.session.CountAuthorized(reqs, scope)
}

func (s *countingSession) BeginBatch(reqs []request) frontend.Batch {
	return s.session.BeginBatch(reqs[:1])
}

func (s *countingSession) EndBatch() (int, error) {
	defer s.afterBatch()
	return s.session.EndBatch()
}

func TestPipelineIsCheckedAgainOnlyAfterAChange(t *testing.T) {
	users := storetest.NewUsers(t).Enable()
	d := serve(t, Options{Auth: users.Auth()})
	s := &countingSession{session: d.open(connOf(t, d)).(*session), afterBatch: func() {}}
	if err := s.logIn("", storetest.Token("reader")); err != nil {
		t.Fatal(err)
	}
	p := frontend.NewPipeline(s.Conn, d.executor, s, &s.caller, &s.Out)
	reqs := slices.Repeat([]request{{commands["get"], [][]byte{nil, []byte("a/k")}}}, 3)
	if err := p.ExecuteBatches(reqs); err != nil || s.checked != len(reqs) {
		t.Errorf("%d checks of %d requests: %v", s.checked, len(reqs), err)
	}
	s.Out, s.afterBatch = nil, func() { users.Remove("reader") }
	want := "$-1\r\n" + strings.Repeat(noAuth+"\r\n", 2)
	if err := p.ExecuteBatches(reqs); err != nil || string(s.Out) != want {
		t.Errorf("after a revocation: %q, %v", s.Out, err)
	}
}

func TestFailedLoginsAreCountedAndDelayed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		users := storetest.NewUsers(t)
		d := New(Options{Auth: users.Auth(), Password: "0123456789abcdef"})
		defer d.Server.Close()
		connect := func() *terminal {
			here, there := net.Pipe()
			d.Admit(there)
			return &terminal{storetest.Talk(t, here)}
		}
		c, token := connect(), storetest.Token("reader")
		story(t, c, "AUTH guess => "+wrongPass)
		users.Enable()
		lines := []string{"AUTH guess", `AUTH ""`, "AUTH root " + token, "AUTH " + token + " reader",
			"HELLO 3 AUTH default " + storetest.Token("nobody")}
		for _, line := range lines {
			began := time.Now()
			c.Send(line + "\r\n")
			story(t, connect(), "AUTH reader "+token+" => +OK\nAUTH default "+token+" => +OK")
			if time.Since(began) > 0 {
				t.Error("a correct login was delayed")
			}
			if got := c.reply(); got != wrongPass || time.Since(began) == 0 {
				t.Errorf("%s: %s after %v", line, got, time.Since(began))
			}
		}
		log := users.TakeLog()
		if n := users.FailedLogins()["redis"]; n != uint64(1+len(lines)) || !strings.Contains(log, "login failed") ||
			strings.Contains(log, "guess") || strings.Contains(log, token) {
			t.Errorf("%d failed logins, and the log %s", n, log)
		}
	})
}

func TestCertificateProvesUser(t *testing.T) {
	users := storetest.NewUsers(t).Enable()
	server, named := users.Certificates()
	auth := users.Auth()
	auth.RejectAnonymous = true
	d := serve(t, Options{Auth: auth, TLS: server})
	connect := func(name string) *terminal {
		return &terminal{storetest.Talk(t, tls.Client(dial(t, d).Conn, named(name)))}
	}
	logIn := "AUTH " + storetest.Token("updater") + " => +OK\nSET a/k v => +OK"
	reader, withToken := connect("reader"), connect("")
	story(t, reader, "SET a/k v => "+noKey+"\n"+logIn+"\nRESET => +RESET\nACL WHOAMI => \"reader\"")
	story(t, withToken, "GET a/k => "+noAuth+"\n"+logIn)
	story(t, connect("n1"), "DBSIZE => :1")
	story(t, connect("app"), logIn)
	story(t, connect("app"), "GET a/k => "+noAuth+"\nGET a/k => "+noAuth)
	if n := users.FailedLogins()["redis"]; n != 1 {
		t.Errorf("%d failed logins, want one for the unknown certificate without a token", n)
	}
	users.Remove("reader")
	story(t, reader, "GET a/k => "+noAuth)
	users.Change(access.Change{Do: access.Disable})
	story(t, reader, `GET a/k => "v"`)
	story(t, withToken, "GET a/k => "+noAuth)
}

func TestAuthorizationDoesNotAllocate(t *testing.T) {
	d := serve(t, Options{Auth: storetest.NewUsers(t).Enable().Auth()})
	s := d.open(connOf(t, d)).(*session)
	if s.logIn("", storetest.Token("updater")) != nil {
		t.Fatal("cannot log in")
	}
	key, value := []byte("a/k"), []byte("v")
	reqs := []request{{commands["get"], [][]byte{nil, key}},
		{commands["set"], [][]byte{nil, key, value, []byte("EX"), []byte("9")}}}
	if n := testing.AllocsPerRun(10, func() {
		if _, err := s.CountAuthorized(reqs, s.caller.Scope()); err != nil || !s.IsAuthenticated() {
			t.Fatal(err)
		}
	}); n > 0 {
		t.Errorf("%v allocations", n)
	}
}

// BenchmarkAuthorize measures the check of a full pipeline of GET commands.
func BenchmarkAuthorize(b *testing.B) {
	for _, name := range []string{"disabled", "root", "reader"} {
		b.Run(name, func(b *testing.B) {
			users := storetest.NewUsers(b)
			d := serve(b, Options{Auth: users.Auth()})
			s := d.open(connOf(b, d)).(*session)
			if name != "disabled" {
				users.Enable()
				_ = s.logIn(name, storetest.Token(name))
			}
			reqs := slices.Repeat([]request{{commands["get"], [][]byte{nil, []byte("a/0123456789")}}},
				frontend.MaxPipeline)
			for b.Loop() {
				if _, err := s.CountAuthorized(reqs, s.caller.Scope()); err != nil {
					b.Fatal(err)
				}
			}
		})
	}
}

func TestLoginsAreQueuedInATransaction(t *testing.T) {
	d := serve(t, Options{Auth: storetest.NewUsers(t).Enable().Auth()})
	begin := "MULTI => +OK\nAUTH reader " + storetest.Token("reader") + " => +QUEUED\n"
	story(t, dialAs(t, d, "root"), begin+"PING => +QUEUED\nEXEC => *[+OK +PONG]\nACL WHOAMI => \"reader\"")
	story(t, dialAs(t, d, "root"), begin+"HELLO 2 => +QUEUED\nSET a/k v => "+noKey)
	story(t, dialAs(t, d, "root"), "MULTI => +OK\nAUTH wrong => +QUEUED\nEXEC => *["+wrongPass+"]")
}

func TestAuditOfFlushNamesTheDatabase(t *testing.T) {
	users := storetest.NewUsers(t).Enable()
	c := dialAs(t, start(t, Options{Store: frontend.Standalone(storetest.Node(t))}, users), "root")
	story(t, c, "SELECT 3 => +OK\nFLUSHDB => +OK")
	if log := users.TakeLog(); !strings.Contains(log, " database=3 ") {
		t.Errorf("the audit log has %q", log)
	}
}

func TestChangeOfUsersNoticesWritesInProgress(t *testing.T) {
	storetest.EachStore(t, func(t *testing.T, o Options) {
		users := storetest.NewUsers(t).Enable()
		c := dial(t, start(t, o, users))
		story(t, c, "AUTH "+storetest.Token("root")+" => +OK")
		for _, line := range []string{"SET a/k v", "HSET a/h f v", "FLUSHDB"} {
			users.CheckAdmissions(func() { c.do(line) })
		}
	})
}
