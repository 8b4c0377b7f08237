package redis

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/storetest"
	"kvd/replication/access"
	"kvd/replication/client"
)

func wantMatch(t *testing.T, reply, pattern string, want bool) {
	t.Helper()
	if regexp.MustCompile(pattern).MatchString(reply) != want {
		t.Errorf("%s\nwant a match of %s: %v", reply, pattern, want)
	}
}

func TestInfoShowsWhatTheUserMayRead(t *testing.T) {
	storetest.EachStore(t, func(t *testing.T, o Options) {
		users := storetest.NewUsers(t)
		d := start(t, o, users)
		story(t, dial(t, d), `
			SET a 1 => +OK
			SET b 2 EX 1000 => +OK
			INCR a => :2
			GET a => "2"
			MGET a b c => *["2" "2" nil]
			EXISTS c => :0
			SELECT 1 => +OK
			HSET h f v => :1
			HGET h other => nil`)
		d.keyCounter.get(d.Context, true)
		d.keyCounter.wait()
		all := dial(t, d).do("INFO")
		wantMatch(t, all, `db0:keys=2,expires=1,avg_ttl=(9\d{5}|100\d{4})\\r\\ndb1:keys=1,expires=0,avg_ttl=0\\r`, true)
		wantMatch(t, all, `keyspace_hits:4\\r\\nkeyspace_misses:2\\r`, true)
		wantMatch(t, all, `used_memory:[1-9]\d{6}`, true)

		users.Enable()
		wantMatch(t, dialAs(t, d, "updater").do("INFO ALL"), `db\d|keyspace_`, false)
		users.Change(access.Change{Do: access.GrantRights, Name: "stranger",
			Grants: []access.Grant{{Prefix: []byte("atomic/@kvd/db1/"), Rights: access.Read}}})
		own := dialAs(t, d, "stranger").do("INFO ALL")
		wantMatch(t, own, `db1:keys=1`, true)
		wantMatch(t, own, `db0|keyspace_hits`, false)
	})
}

// countedStore has a number of keys with values of 1 MiB. Reading one takes a second.
type countedStore struct {
	frontend.Store
	keys, keysRead int
	err            error
}

func (*countedStore) Now() time.Time { return time.Now() }

func (s *countedStore) ScanValues(_ context.Context, _, _ []byte, _ int, _ client.ReadOptions,
	fn func([]byte, client.Values) error) error {
	v := client.Values{All: [][]byte{make([]byte, 1<<20)}}
	for range s.keys {
		time.Sleep(time.Second)
		s.keysRead++
		if err := fn([]byte("k"), v); err != nil {
			return err
		}
	}
	return s.err
}

func TestKeyCounterLimitsItsScans(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		store := &countedStore{keys: 50}
		c := keyCounter{store: store}
		step := func(after time.Duration, isFull bool, want string) {
			t.Helper()
			time.Sleep(after)
			store.keysRead = 0
			c.get(t.Context(), isFull)
			c.get(t.Context(), isFull)
			c.wait()
			got := fmt.Sprint("read ", store.keysRead)
			if count := c.get(t.Context(), false); count != nil {
				got += fmt.Sprint(", reports ", count.databases[0].keys)
			}
			if got != want {
				t.Errorf("after %v: %s, want %s", after, got, want)
			}
		}
		step(0, false, "read 16")
		step(time.Minute, false, "read 0")
		step(0, true, "read 50, reports 50")
		step(4900*time.Second, true, "read 0, reports 50")
		store.keys, store.err = 3, errors.New("unavailable")
		step(100*time.Second, true, "read 3, reports 50")
		store.err = nil
		step(time.Minute, false, "read 3, reports 3")
	})
}
