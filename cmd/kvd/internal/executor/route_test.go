package executor

import (
	"bytes"
	"errors"
	"strings"
	"testing"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/storetest"
	"kvd/replication/client"
)

func keyed(keys string) frontend.Command {
	return frontend.Command{Keys: bytes.Fields([]byte(keys)), Remote: remoteIncrement{}}
}

func TestChooseRoute(t *testing.T) {
	local := func(c *frontend.Command) { c.Remote = nil }
	watched := func(c *frontend.Command) { c.Options.IsWatched = true }
	multi := func(c *frontend.Command) { c.Multi = struct{ frontend.Multi }{} }
	for _, c := range []struct {
		name, keys         string
		change             func(c *frontend.Command)
		standalone, member route
	}{
		{"no key", "", nil, routeEachKey, routePartition},
		{"one key", "a", nil, routeEachKey, routePartition},
		{"one tag", "{t}a {t}b", nil, routeEachKey, routePartition},
		{"two tags", "a b", nil, routeEachKey, routeEachKey},
		{"no encoding", "a", local, routeEachKey, routeEachKey},
		{"WATCH in one tag", "{t}a {t}b", watched, routeEachKey, routePartition},
		{"WATCH across tags", "a b", watched, routeRefused, routeRefused},
		{"MULTI in one tag", "{t}a {t}b", multi, routeEachKey, routePartition},
		{"MULTI across tags", "a b", multi, routeMulti, routeMulti},
	} {
		command := keyed(c.keys)
		if c.change != nil {
			c.change(&command)
		}
		for isMember, want := range map[bool]route{false: c.standalone, true: c.member} {
			if got := chooseRoute(&command, isMember); got != want {
				t.Errorf("%s (member: %v): route %d, want %d", c.name, isMember, got, want)
			}
		}
	}
}

// fixedBatch is a batch that can only list its commands.
type fixedBatch struct {
	frontend.Batch
	commands []frontend.Command
}

func (b fixedBatch) Len() int                       { return len(b.commands) }
func (b fixedBatch) Command(i int) frontend.Command { return b.commands[i] }

// batchOf parses commands that are separated by semicolons. Each is a name and its keys.
func batchOf(pipeline string) (b fixedBatch) {
	for line := range strings.SplitSeq(pipeline, "; ") {
		name, keys, _ := strings.Cut(line, " ")
		c := keyed(keys)
		c.Options.IsScript = name == "eval"
		c.Options.IsReadOnly = name == "get"
		b.commands = append(b.commands, c)
	}
	return b
}

func TestOnlyIndependentCommandsAreConcurrent(t *testing.T) {
	storetest.EachStore(t, func(t *testing.T, o frontend.Options) {
		if o.Cluster == nil {
			t.Skip("native transactions run their commands in order")
		}
		for _, c := range []struct {
			bucket, pipeline string
			want             int
		}{
			{"atomic", "set {job}data; set other; set {x}a; set {job}ready", 3},
			{"atomic", "del a b; del c b", 1},
			// A script runs alone if it may access any key.
			{"atomic", "set a; eval b; eval {c}1; get d", 4},
			{"atomic", "set a; get b; eval; get c", 2},
			{"atomic", "eval; set a", 1},
			{"atomic", "set a; eval b c", 1},
			{"other", "set a; eval b", 1},
		} {
			o.Bucket = c.bucket
			g := New(&o).newGroup(t.Context(), batchOf(c.pipeline), frontend.MaxConcurrent)
			g.choose()
			if n := len(g.errs); n != c.want {
				t.Errorf("%s in %s: %d commands run concurrently, want %d", c.pipeline, c.bucket, n, c.want)
			}
			g.release()
		}
	})
}

// The rule changes after the route was chosen, and before the transaction has the store's lock.
func TestNativeTransactionChecksTheRuleAgain(t *testing.T) {
	node := storetest.Node(t)
	x := New(&frontend.Options{Node: node, Bucket: "app"})
	storetest.SetRule(t, frontend.Alone(node), "app", "linearizable")
	if !x.HasNativeTxns() {
		t.Fatal("a linearizable bucket has no native transactions")
	}
	storetest.SetRule(t, frontend.Alone(node), "app", "lww")
	do := func(frontend.Txn) error { return errors.New("the transaction has run") }
	for _, o := range []frontend.TxnOptions{{}, {IsReadOnly: true, Atomicity: frontend.AtomicityNone}} {
		if err := x.Transact(t.Context(), o, do); err != client.ErrNotLinearizable {
			t.Errorf("%+v: %v", o, err)
		}
	}
	if err := x.UpdateShared(t.Context(), new(1), do); err != client.ErrNotLinearizable {
		t.Errorf("shared transaction: %v", err)
	}
}
