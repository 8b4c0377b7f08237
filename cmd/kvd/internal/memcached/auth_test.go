package memcached

import (
	"crypto/tls"
	"fmt"
	"net"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/storetest"
	"kvd/cmd/kvd/internal/frontend/tcp"
	"kvd/replication/access"
)

const (
	noAuth    = string(errNoAuth)
	denied    = string(errDenied)
	wrongPass = string(errWrongPass)
)

// samples are commands by what they need. They repeat the rules on purpose, so that a mistake in the
// command table fails the matrix.
var samples = map[string][]string{
	"nothing": {"quit"},
	"user":    {"version", "verbosity 1", "stats", "stats settings", "unknown", "mn"},
	"read":    {"get a/k", "get a/k a/new", "gets a/new a/k", "mg a/k v", "mg YS9r b v", "me a/k"},
	"write":   {"set a/k 0 0 1|v", "delete a/k", "ms a/k 1 c s v|v", "md a/k v", "md a/k x"},
	"both": {"add a/new 0 0 1|v", "replace a/k 0 0 1|v", "append a/k 0 0 1|v", "prepend a/k 0 0 1|v",
		"cas a/k 0 0 1 1|v", "incr a/k 1", "decr a/k 1", "touch a/k 9", "gat 9 a/k a/new", "gats 9 a/k a/new",
		"mg a/k T9", "ms a/k 1 C1|v", "ms a/new 1 ME|v", "ms a/k 1 MR|v", "ms a/k 1 MA|v", "ms a/k 1 MP|v",
		"md a/k C1", "ma a/new N0"},
	"admin": {"flush_all", "stats reset"},
}

func TestEveryCommandHasARuleAndASample(t *testing.T) {
	hasSample := map[string]bool{}
	for _, lines := range samples {
		for _, line := range lines {
			hasSample[strings.Fields(line)[0]] = true
		}
	}
	for name, c := range lineCommands {
		if c.server != nil && c.server.needs == 0 || !hasSample[name] {
			t.Errorf("%s needs a rule in the command table, and an entry in samples", name)
		}
	}
}

// doLines is like do, but | ends a line.
func (c *terminal) doLines(lines string) string { return c.do(strings.ReplaceAll(lines, "|", "\r\n")) }

func login(user, secret string) string {
	return fmt.Sprintf("set a/login 0 0 %d|%s %s", len(user)+1+len(secret), user, secret)
}

func loginAs(user string) string { return login(user, storetest.Token(user)) + " => STORED\n" }

func TestAuthorizationMatrix(t *testing.T) {
	storetest.EachStoreWithFakeTime(t, func(t *testing.T, o Options) { // an anonymous set is a failed login
		users := storetest.NewUsers(t).Enable()
		o.Flush, o.Auth = true, users.Auth()
		d := New(o)
		defer d.Close()
		for need, lines := range samples {
			for _, line := range lines {
				checkSample(t, d, users, line, need)
			}
		}
	})
}

func connect(t *testing.T, d *Server) *terminal {
	here, there := net.Pipe()
	d.Admit(there)
	return &terminal{storetest.Talk(t, here)}
}

func checkSample(t *testing.T, d *Server, users *storetest.Users, line, need string) {
	do := func(caller storetest.Caller, line string) string {
		c := connect(t, d)
		defer c.Close()
		users.LogIn(caller, func(token string) { story(t, c, login(caller.Name, token)+" => STORED") })
		defer users.CheckAudit(caller, line, need == "admin")
		return c.doLines(line)
	}
	first, data, hasData := strings.Cut(line, "|")
	name := strings.Fields(first)[0]
	isUnchanged := storetest.Seed(t, d.o.Store)
	for _, caller := range storetest.Callers {
		want := denied
		switch {
		case caller.May(need) && caller.Name == "updater" && need != "user": // each key is checked
			for _, key := range []string{"/k", "/new"} {
				foreign := strings.Replace(line, "a"+key, "b"+key, 1)
				if foreign != line && do(caller, foreign) != want {
					t.Errorf("%s is not denied", foreign)
				}
			}
			continue
		case caller.May(need):
			continue
		case !caller.May("user") && hasData && name != "ms":
			want = wrongPass
		case !caller.May("user"):
			want = noAuth
		}
		if got := do(caller, line); got != want {
			t.Errorf("%s as %s: %s, want %s", line, caller.Name, got, want)
		}
		if c := lineCommands[name]; c != nil && c.acceptsNoreply {
			quiet := strings.TrimSuffix(first+" noreply|"+data, "|")
			if got := do(caller, quiet); got != "EOF" {
				t.Errorf("%s as %s: %s, want a closed connection", quiet, caller.Name, got)
			}
		}
	}
	if !isUnchanged() {
		t.Errorf("%s has changed data although it was denied", line)
	}
	for _, caller := range storetest.Callers {
		if !caller.May(need) {
			continue
		}
		got := do(caller, line)
		if got == denied || got == noAuth || got == wrongPass ||
			!caller.May("read") && strings.Contains(got, storetest.Secret) {
			t.Errorf("%s as %s: %s", line, caller.Name, got)
		}
	}
}

func TestDeniedCommandsOfAPipelineAreSkipped(t *testing.T) {
	for _, asCluster := range []bool{false, true} {
		c := dial(t, serve(t, Options{Auth: storetest.NewUsers(t).Enable().Auth()}, asCluster))
		large := strings.Repeat("v", safeValueBytes+1)
		got := []string{c.doLines(login("default", storetest.Token("updater")) +
			"|set a/1 0 0 1|x|set b/1 0 0 1|x|get a/1|" +
			fmt.Sprintf("get b/1|set b/1 0 0 %d|%s|get a/login", len(large), large))}
		for range 6 {
			got = append(got, c.reply())
		}
		want := []string{"STORED", "STORED", denied, "VALUE a/1 0 1 | x | END", denied, denied, "END"}
		if fmt.Sprint(got) != fmt.Sprint(want) {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}

func TestEnablingUsersAffectsOpenConnections(t *testing.T) {
	const password = "0123456789abcdef"
	users := storetest.NewUsers(t)
	open := serve(t, Options{Auth: users.Auth()}, false)
	anonymous, early := dial(t, open), dial(t, open)
	shared := dial(t, serve(t, Options{Auth: users.Auth(), Password: password}, false))
	story(t, early, loginAs("reader")+"get a/login => END") // the token is not stored
	story(t, anonymous, login("Bearer", storetest.Token("reader"))+" => STORED\ndelete a/login => DELETED")
	story(t, shared, login("default", password)+" => STORED\nget k => END")

	policy := users.Enable().Policy()
	story(t, anonymous, "get a/k => "+noAuth+"\nset a/k 0 0 2000|"+strings.Repeat("v", 2000)+" => "+noAuth)
	story(t, shared, "get k => "+noAuth+"\n"+login("default", password)+" => "+wrongPass)
	users.SetStale()
	story(t, early, "set a/k 0 0 1|v => SERVER_ERROR "+access.ErrStale.Error())
	users.SetPolicy(policy)
	story(t, early, "get a/k => END\nget b/k => "+denied)
}

func TestFailedLoginsAreCountedAndDelayed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		users := storetest.NewUsers(t)
		d := New(Options{Auth: users.Auth(), Password: "0123456789abcdef"})
		defer d.Server.Close()
		lines := []string{login("default", "guess"), login("private", "data"), login("root", storetest.Token("reader"))}
		for _, line := range lines {
			began := time.Now()
			if got := connect(t, d).doLines(line); got != wrongPass || time.Since(began) == 0 {
				t.Errorf("%s: %s after %v", line, got, time.Since(began))
			}
			users.Enable()
		}
		log := users.TakeLog()
		if n := users.FailedLogins()["memcached"]; n != uint64(len(lines)) || !strings.Contains(log, "login failed") ||
			strings.Contains(log, "guess") || strings.Contains(log, "private") {
			t.Errorf("%d failed logins, and the log %s", n, log)
		}
	})
}

func TestCertificateProvesUser(t *testing.T) {
	users := storetest.NewUsers(t).Enable()
	server, named := users.Certificates()
	d := serve(t, Options{Auth: users.Auth(), TLS: server}, false)
	connect := func(name string) *terminal {
		return &terminal{storetest.Talk(t, tls.Client(dial(t, d).Conn, named(name)))}
	}
	reader := connect("reader")
	story(t, reader, "set a/k 0 0 1|v => "+denied+"\nget a/k => END")
	story(t, connect("reader"), loginAs("updater")+"get a/login => END\nset a/k 0 0 1|v => STORED")
	story(t, connect("app"), "get a/k => "+noAuth+"\n"+loginAs("writer")+"delete a/k => DELETED")
	users.Remove("reader")
	story(t, reader, "get a/k => "+noAuth)
}

func TestAuthorizationDoesNotAllocate(t *testing.T) {
	o := Options{Auth: storetest.NewUsers(t).Enable().Auth()}
	conn, _ := net.Pipe()
	s := session{caller: o.NewCaller("memcached", &tcp.Conn{Conn: conn})}
	if _, err := s.caller.LogIn("updater", storetest.Token("updater")); err != nil {
		t.Fatal(err)
	}
	keys := [][]byte{[]byte("a/k")}
	reqs := []request{{operation: operation{verb: verbGet}, keys: keys},
		{operation: operation{verb: verbSet}, keys: keys}}
	if n := testing.AllocsPerRun(10, func() {
		if _, err := s.CountAuthorized(reqs, s.caller.Scope()); err != nil || !s.caller.IsAuthenticated() {
			t.Fatal(err)
		}
	}); n > 0 {
		t.Errorf("%v allocations", n)
	}
}

func TestLoginIsNeverStored(t *testing.T) {
	const password = "0123456789abcdef"
	synctest.Test(t, func(t *testing.T) { // failed logins are delayed
		users, token := storetest.NewUsers(t), storetest.Token("updater")
		store := frontend.Standalone(storetest.Node(t))
		open := New(Options{Store: store, Auth: users.Auth()})
		defer open.Server.Close()
		shared := New(Options{Store: store, Auth: users.Auth(), Password: password})
		defer shared.Close()
		const absent = "\nget a/login => END"
		late, correct := " => "+string(errLateLogin), login("updater", token)
		for _, steps := range []string{
			login("Updater", token) + " => STORED",
			login("updater", token[:len(token)-1]) + " => STORED",
			login("updater", token+" ") + " => STORED",
			login("", token) + " => STORED",
			"mn => MN\n" + correct + " => STORED",
			correct + " => STORED\n" + correct + " => STORED",
			strings.Replace(correct, "set", "add", 1) + " => STORED",
			"get a/k => END\n" + correct + late,
		} {
			story(t, connect(t, open), steps+absent)
		}
		data := login("gauge", "kvd_storage_compaction_pending_bytes 123456")
		story(t, connect(t, open), data+" => STORED\ndelete a/login => DELETED")
		first := login("default", password) + " => STORED\n"
		story(t, connect(t, shared), first+first+"get a/k => END\n"+login("default", password)+late+absent)

		users.Enable()
		story(t, connect(t, open), loginAs("root")+login("Updater", token)+" => "+wrongPass+absent)
		story(t, connect(t, open), loginAs("root")+loginAs("reader")+"set a/k 0 0 1|v => "+denied+absent)
		story(t, connect(t, shared), loginAs("root")+login("default", password)+" => "+wrongPass+absent)
		story(t, connect(t, open), loginAs("root")+"ms a/data 60|updater "+token+" => HD")
	})
}
