package executor

import (
	"bytes"
	"errors"
	"fmt"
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
			if got := chooseRoute(&command, isMember, func() bool { return false }); got != want {
				t.Errorf("%s (member: %v): route %d, want %d", c.name, isMember, got, want)
			}
		}
		for isReadOnly, want := range map[bool]route{true: routeSnapshot, false: routeSpanning} {
			if frontend.HaveOneTag(command.Keys) {
				want = c.member
			}
			command.Options.IsReadOnly = isReadOnly
			if got := chooseRoute(&command, true, func() bool { return true }); got != want {
				t.Errorf("%s, at level 11: route %d, want %d", c.name, got, want)
			}
		}
	}
}

// fixedBatch is a batch that can only list its commands.
type fixedBatch struct {
	frontend.Batch
	commands []frontend.Command
}

func (b fixedBatch) Len() int                        { return len(b.commands) }
func (fixedBatch) ListReads(*frontend.ReadList) bool { return false }
func (b fixedBatch) Command(i int) frontend.Command  { return b.commands[i] }

// batchOf parses commands that are separated by semicolons. Each is a name and its keys.
func batchOf(pipeline string) (b fixedBatch) {
	for line := range strings.SplitSeq(pipeline, "; ") {
		name, keys, _ := strings.Cut(line, " ")
		c := keyed(keys)
		c.Options.IsScript = name == "eval" || name == "roam"
		c.Options.MayLeaveTag = name == "roam"
		c.Options.IsReadOnly = name == "get"
		c.Options.HasShortReply = name == "set" || name == "del"
		c.Options.IgnoresValues = name == "del"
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
			width            int
			want             string // the chains of the first round
		}{
			{"atomic", "set {job}data; set other; set {x}a; set {job}ready", 16, "[0 3][1][2]"},
			{"other", "set {job}data; set other; set {x}a; set {job}ready", 16, "[0][1][2]"},
			{"atomic", "get a; set a; get b; set b; set b", 16, "[0][2]"},
			{"atomic", "get a; get b; set a; set b; set b", 16, "[0][1 3 4]"},
			{"atomic", "get a; get b; get a; get b; get a", 16, "[0 2 4][1]"},
			// No command overtakes one that has several hash tags.
			{"atomic", "del a b; del c b", 16, "[0]"},
			{"atomic", "del a b; set a; set c", 16, "[0][2]"},
			{"atomic", "set a; set a; del a b; set a; set b; set c", 16, "[0 1][5]"},
			// After large replies, only a single chain may exceed the width.
			{"atomic", "set a; set b; set a; set b", 3, "[0 2][1]"},
			{"atomic", "set a; set a; set a; set a; set b", 3, "[0 1 2 3]"},
			// No command overtakes a repeated one that may keep much memory.
			{"atomic", "set a; get a; get a; set b", 16, "[0 1 2]"},
			{"atomic", "set a; copy a b; set c", 16, "[0]"},
			{"other", "set a; set a; set b", 16, "[0]"},
			// A script runs alone if it may access any key.
			{"atomic", "set a; eval b; eval {c}1; get d", 16, "[0][1][2][3]"},
			{"atomic", "set a; get b; eval; get c", 16, "[0][1]"},
			{"atomic", "eval; set a", 16, "[0]"},
			{"atomic", "set a; eval b c", 16, "[0]"},
			{"other", "set a; eval b", 16, "[0]"},
			// One that may leave its hash tag shares a round only with the commands of its chain.
			{"atomic", "roam a; set b", 16, "[0]"},
			{"atomic", "set a; roam b", 16, "[0]"},
			{"atomic", "set a; roam a; roam a; set b; set a", 16, "[0 1 2]"},
			{"atomic", "set a; set b; roam a; set c", 16, "[0][1]"},
		} {
			o.Bucket, o.UnorderedPipelines = c.bucket, true
			g := New(&o).newGroup(t.Context(), batchOf(c.pipeline), frontend.Stride{Width: c.width})
			got := ""
			for _, chain := range g.others {
				got += fmt.Sprint(chain.indexes)
			}
			if got != c.want {
				t.Errorf("%s in %s: %s run concurrently, want %s", c.pipeline, c.bucket, got, c.want)
			}
			g.release()
		}
	})
}

// The rule changes after the route was chosen, and before the transaction has the store's lock.
func TestNativeTransactionChecksTheRuleAgain(t *testing.T) {
	node := storetest.Node(t)
	x := New(&frontend.Options{Node: node, Bucket: "app"})
	storetest.SetRule(t, frontend.Standalone(node), "app", "linearizable")
	if !x.HasNativeTxns() {
		t.Fatal("a linearizable bucket has no native transactions")
	}
	storetest.SetRule(t, frontend.Standalone(node), "app", "lww")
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
