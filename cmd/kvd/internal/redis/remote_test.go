package redis

import (
	"bytes"
	"errors"
	"testing"

	"kvd/cmd/kvd/internal/executor"
	"kvd/cmd/kvd/internal/frontend/storetest"
	"kvd/cmd/kvd/internal/redis/resp"
)

func sampleBatch() *batch {
	return &batch{w: &resp.Writer{V3: true}, isTransaction: true, call: call{prefix: []byte("atomic/")},
		watched: []watched{{[]byte("atomic/k"), 7}},
		reqs:    []request{{commands["set"], bytes.Fields([]byte("SET k v"))}, {command: placeholder(func(int) {})}}}
}

func FuzzRemoteBatch(f *testing.F) {
	f.Add(sampleBatch().AppendRequest(nil))
	f.Add([]byte("\x00\x02\x00\x00\x05+OK\r\n"))
	f.Fuzz(func(t *testing.T, message []byte) {
		if b := sampleBatch(); b.SetResult(message) == nil && !bytes.HasSuffix(message, b.w.Out) {
			t.Errorf("the replies %q are not those of the result", b.w.Out)
		}
		if job, err := Decode(message, nil); err == nil && len(job.Result()) == 0 {
			t.Error("the result is empty")
		}
	})
}

func TestTruncatedBatchIsNotExecuted(t *testing.T) {
	encoded := sampleBatch().AppendRequest(nil)
	for n := range len(encoded) + 1 {
		if _, err := Decode(encoded[:n], nil); (err == nil) != (n == len(encoded)) {
			t.Errorf("%d of %d bytes: %v", n, len(encoded), err)
		}
	}
}

func TestLeaderAuthorizesAScriptByItsOwnUsers(t *testing.T) {
	auth := storetest.NewUsers(t).Enable().Auth()
	caller := auth.NewCaller("redis", "", "127.0.0.1:1", nil)
	if _, err := caller.LogIn("", storetest.Token("updater")); err != nil {
		t.Fatal(err)
	}
	removed := storetest.NewUsers(t).Enable()
	removed.Remove("updater")
	leader := Options{Node: storetest.Node(t)}
	for _, c := range []struct {
		name, key string
		users     *storetest.Users
		isAllowed bool
	}{
		{"a granted key", "a/k", storetest.NewUsers(t).Enable(), true},
		{"another key", "b/k", storetest.NewUsers(t).Enable(), false},
		{"a removed user", "a/k", removed, false},
		{"users that are not enabled here yet", "b/k", storetest.NewUsers(t), false},
	} {
		args := [][]byte{[]byte("eval"), []byte("return redis.call('incr', ARGV[1])"), []byte("0"), []byte(c.key)}
		b := batch{w: new(resp.Writer), reqs: []request{{commands["eval"], args}},
			call: call{prefix: leader.Prefix(), user: caller.Principal()}}
		b.reqs[0].qualify(0)
		job, err := Decode(b.AppendRequest(nil), c.users.Guard)
		if err != nil {
			t.Fatal(err)
		}
		err = executor.New(&leader).Transact(t.Context(), b.needs(), job.Do)
		err = errors.Join(err, b.SetResult(job.Result()))
		if isAllowed := err == nil && b.w.Out[0] == ':'; isAllowed != c.isAllowed {
			t.Errorf("%s: %q, %v", c.name, b.w.Out, err)
		}
	}
}
