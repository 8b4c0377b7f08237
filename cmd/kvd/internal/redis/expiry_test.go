package redis

import (
	"context"
	"fmt"
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/storetest"
	"kvd/replication/client"
)

// skewedStore is a store as it appears to a front end whose clock is ahead by skew.
type skewedStore struct {
	frontend.Store
	skew time.Duration
}

func (s skewedStore) Get(ctx context.Context, key []byte, o client.ReadOptions) (client.Values, error) {
	v, err := s.Store.Get(ctx, key, o)
	for i := range v.Expires {
		v.Expires[i] = shift(v.Expires[i], -s.skew)
	}
	v.ReadAt = shift(v.ReadAt, -s.skew)
	return v, err
}

func (s skewedStore) Put(ctx context.Context, key, value []byte, o client.WriteOptions) (client.Written, error) {
	o.Expires = shift(o.Expires, s.skew)
	return s.Store.Put(ctx, key, value, o)
}

func (s skewedStore) PutIf(ctx context.Context, key, value []byte, when client.Condition,
	o client.WriteOptions) (client.Written, error) {
	o.Expires = shift(o.Expires, s.skew)
	return s.Store.PutIf(ctx, key, value, when, o)
}

func shift(at time.Time, by time.Duration) time.Time {
	if at.IsZero() {
		return at
	}
	return at.Add(by)
}

// wantTTL allows for the time that a slow test takes.
func wantTTL(t *testing.T, c *terminal, key string, want int64) {
	t.Helper()
	reply := c.do("TTL " + key)
	if got, err := strconv.ParseInt(reply[1:], 10, 64); err != nil || got > want || got < want-120 {
		t.Errorf("TTL %s is %s, want %d", key, reply, want)
	}
}

func TestFrontEndClockDoesNotJudgeExpiry(t *testing.T) {
	t.Parallel()
	for _, skew := range []time.Duration{time.Hour, -time.Hour} {
		node := storetest.Node(t)
		good := dial(t, serveStore(t, frontend.Standalone(node)))
		c := dial(t, serveStore(t, skewedStore{frontend.Standalone(node), skew}))
		storeNow := time.Now().Add(-skew).Unix()
		story(t, good, "SET lock A NX EX 1000 => +OK\nHSET h f 1 => :1\nEXPIRE h 1000 => :1")
		story(t, c, fmt.Sprintf(`
			SET lock B NX EX 1000 => nil
			GET lock => "A"
			EXPIRE lock 500 GT => :0
			HINCRBY h f 1 => :2
			SET relative v EX 1000 => +OK
			SET renewed v => +OK
			EXPIRE renewed 1000 => :1
			SET absolute v EXAT %d => +OK
			SET past v => +OK
			EXPIREAT past %d => :1
			EXISTS past => :0`, storeNow+1000, storeNow-1000))
		if got := c.transaction("SET n 1 EX 1000", "INCR n", "TTL n"); got != "*[+OK :2 :1000]" {
			t.Errorf("transaction with a TTL: %s", got)
		}
		if got := c.transaction(fmt.Sprint("SET p 1 EXAT ", storeNow-1000), "INCR p"); got != "*[+OK :1]" {
			t.Errorf("transaction with an expiry in the past: %s", got)
		}
		for _, key := range []string{"lock", "h", "relative", "renewed", "absolute", "n"} {
			wantTTL(t, good, key, 1000)
			wantTTL(t, c, key, 1000)
		}
	}
}

// expiringStore makes the value of its next read expire before the front end can act on it.
type expiringStore struct {
	frontend.Store
	isArmed atomic.Bool
}

func (s *expiringStore) Get(ctx context.Context, key []byte, o client.ReadOptions) (client.Values, error) {
	v, err := s.Store.Get(ctx, key, o)
	if err == nil && s.isArmed.Swap(false) {
		v.Expires = []time.Time{time.Now().Add(2 * time.Millisecond)}
		time.Sleep(3 * time.Millisecond) // at least: the expiry is past when the write arrives
		_, err = s.Delete(ctx, key, client.WriteOptions{})
	}
	return v, err
}

func TestKeyExpiresBetweenReadAndWrite(t *testing.T) {
	t.Parallel()
	store := &expiringStore{Store: frontend.Standalone(storetest.Node(t))}
	c := dial(t, serveStore(t, store))
	story(t, c, `HINCRBY limit calls 5 => :5`)
	store.isArmed.Store(true)
	story(t, c, `
		HINCRBY limit calls 1 => :1
		TTL limit => :-1
		SET k v PX 1 => +OK`)
}

func TestVeryLongTTL(t *testing.T) {
	t.Parallel()
	eachWay(t, func(t *testing.T, d *Server) {
		c := dial(t, d)
		story(t, c, `
			SET k v EX 20000000000 => +OK
			PEXPIRE k 9223372036854770000 => -ERR invalid expire time in 'pexpire' command`)
		wantTTL(t, c, "k", 20_000_000_000)
	})
}
