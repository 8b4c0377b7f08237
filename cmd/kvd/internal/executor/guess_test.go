package executor

import (
	"errors"
	"fmt"
	"slices"
	"testing"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/memory"
	"kvd/lsm/budget"
	"kvd/replication/client"
	"kvd/replication/localtxn"
)

// frozenReplica has the states that keys had at some time. It lacks all other keys.
type frozenReplica map[string]localtxn.Held

func (r frozenReplica) Guess(key []byte, _ *budget.Lease) (localtxn.Held, bool) {
	h, ok := r[string(key)]
	return h, ok
}

// freeze gives the runner a replica with the current states of some keys.
func (f *fixture) freeze(names ...string) frozenReplica {
	r := frozenReplica{}
	for _, name := range names {
		v, err := f.Get(f.t.Context(), key(name), client.ReadOptions{})
		if err != nil {
			f.t.Fatal(err)
		}
		r[string(key(name))] = localtxn.Held{Value: slices.Concat(v.All...), Version: v.Version}
	}
	f.runner.replica = r
	return r
}

func TestGuessSavesTheRead(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		f.put("a", "1")
		f.freeze("a", "absent")
		f.run([]*job{increment("a"), increment("absent")})
		f.want("a", "2")
		if f.want("absent", "1"); f.reads != 0 || f.commits != 1 {
			t.Errorf("%d reads and %d commits", f.reads, f.commits)
		}
	})
}

func TestStaleReplicaCostsOneAttempt(t *testing.T) {
	for _, name := range []string{"a", "absent"} {
		t.Run(name, func(t *testing.T) {
			withFixture(t, func(t *testing.T, f *fixture) {
				f.put("a", "1")
				f.freeze(name)
				f.put(name, "5")
				f.run([]*job{increment(name)})
				if f.want(name, "6"); f.reads != 1 || f.commits != 2 {
					t.Errorf("%d reads and %d commits", f.reads, f.commits)
				}
			})
		})
	}
}

func TestNoOutcomeRestsOnAGuess(t *testing.T) {
	// Each of these runs only if the command has read the stale value.
	failures := map[string]func(t frontend.Txn) error{
		"result":       func(frontend.Txn) error { return nil },
		"error":        func(frontend.Txn) error { return errors.New("wrong type") },
		"memory":       func(frontend.Txn) error { return memory.ErrShort },
		"large commit": func(t frontend.Txn) error { t.Put(key("b"), make([]byte, 4<<20), 0); return nil },
		"many keys": func(t frontend.Txn) error {
			for i := 0; t.Step() == nil; i++ {
				t.Get(key(fmt.Sprint(i)))
			}
			return nil
		},
	}
	for name, fail := range failures {
		t.Run(name, func(t *testing.T) {
			withFixture(t, func(t *testing.T, f *fixture) {
				f.put("a", "stale")
				f.runner.replica = absentElsewhere{f.freeze("a")}
				f.put("a", "new")
				var got string
				f.run([]*job{newJob("a", func(t frontend.Txn) error {
					if got = string(t.Get(key("a")).Value); got == "stale" {
						return fail(t)
					}
					return nil
				})})
				if got != "new" {
					t.Errorf("read %q", got)
				}
			})
		})
	}
}

// absentElsewhere takes the keys that a replica lacks for absent.
type absentElsewhere struct{ frozenReplica }

func (r absentElsewhere) Guess(key []byte, _ *budget.Lease) (localtxn.Held, bool) {
	return r.frozenReplica[string(key)], true
}

// The replica has a version that the leader refuses as one of the future.
func TestGuessThatWasNeverChosenIsNoError(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		f.put("a", "1")
		f.runner.replica = frozenReplica{string(key("a")): {Value: []byte("7"), Version: 1 << 61}}
		f.before = func(txn client.Txn) error {
			if len(txn.Writes) > 0 && string(txn.Writes[0].Value) == "8" {
				return client.ErrFuture
			}
			return nil
		}
		f.run([]*job{increment("a")})
		f.want("a", "2")
	})
}

func TestGuessedAbsenceGetsItsRevision(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		f.put("a", "1")
		if _, err := f.Delete(t.Context(), key("a"), client.WriteOptions{}); err != nil {
			t.Fatal(err)
		}
		v, err := f.Get(t.Context(), key("a"), client.ReadOptions{Detail: true})
		f.freeze("a")
		var got uint64
		f.run([]*job{reader("a", new(string))}) // the snapshot must not keep this guess
		f.run([]*job{then(reader("a", new(string)), func(t frontend.Txn) error {
			got = t.Revision(key("a"))
			return nil
		})})
		if err != nil || got != v.Revision {
			t.Errorf("the revision is %d, want %d, %v", got, v.Revision, err)
		}
	})
}

// The guard is absent before and after a page has changed.
func TestGuessedAbsenceGuardsPages(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		f.put("page", "1")
		f.freeze("root")
		var got string
		f.run([]*job{newJob("root", func(t frontend.Txn) error {
			t.Get(key("root"))
			if got = string(t.Peek(key("page"))[0].Value); got == "1" {
				f.put("root", "x")
				f.put("page", "2")
				_, _ = f.Delete(f.t.Context(), key("root"), client.WriteOptions{})
			}
			t.Put(key("copy"), []byte(got), 0)
			return nil
		})})
		f.want("copy", "2")
	})
}
