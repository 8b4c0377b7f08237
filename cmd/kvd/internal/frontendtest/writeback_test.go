package frontendtest

import (
	"context"
	"strings"
	"sync"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/storetest"
	"kvd/replication/client"
)

// overtakenStore lets another client change each key just after a command has first read it.
type overtakenStore struct {
	frontend.Store
	t *testing.T

	mu            sync.Mutex
	before, after string // the values at the read and afterwards; "" is none
	keys          map[string]bool
}

func (s *overtakenStore) set(key []byte, value string) {
	var err error
	if value == "" {
		_, err = s.Store.Delete(s.t.Context(), key, client.WriteOptions{})
	} else {
		_, err = s.Store.Put(s.t.Context(), key, []byte(value), client.WriteOptions{TTL: 100 * time.Hour})
	}
	if err != nil {
		s.t.Error(err)
	}
}

func (s *overtakenStore) Get(ctx context.Context, key []byte, o client.ReadOptions) (client.Values, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.keys[string(key)] {
		s.keys[string(key)] = true
		s.set(key, s.before)
		defer s.set(key, s.after)
	}
	return s.Store.Get(ctx, key, o)
}

func (s *overtakenStore) GetAll(ctx context.Context, keys [][]byte, o client.ReadOptions) (
	all []client.Values, _ error) {
	for _, key := range keys {
		v, err := s.Get(ctx, key, o)
		if err != nil {
			return nil, err
		}
		all = append(all, v)
	}
	return all, nil
}

// In a cluster that version 1.2 has bootstrapped, the default bucket may keep siblings.
func TestNoCommandUndoesAWriteInTheDefaultBucket(t *testing.T) {
	storetest.EachStore(t, func(t *testing.T, o frontend.Options) {
		if o.Cluster == nil {
			return // the bucket is always linearizable
		}
		storetest.SetRule(t, o.Store, "atomic", "siblings")
		s := &overtakenStore{Store: o.Store, t: t}
		o.Store, o.IsDefaultBucket = s, true
		f := startFrontEnds(t, o)
		defer f.close()

		run := func(conn *connection, line string, call func() string) {
			for _, values := range [][2]string{{"1", ""}, {"1", "2"}, {"", "2"}} {
				s.mu.Lock()
				s.before, s.after, s.keys = values[0], values[1], map[string]bool{}
				s.mu.Unlock()
				reply := call()
				if strings.Contains(reply, "linearizable") && !strings.Contains(reply, "kvd bucket set --help") {
					t.Errorf("%s: %q does not lead to the migration", line, reply)
				}

				s.mu.Lock()
				for key := range s.keys {
					v, err := s.Store.Get(t.Context(), []byte(key), client.ReadOptions{})
					isKept := len(v.All) == min(len(s.after), 1) && (s.after == "" || string(v.All[0]) == s.after)
					if err != nil || !isKept {
						t.Errorf("%s => %s: %s had %q, then %q, and now has %q, %v", line, reply, key, s.before,
							s.after, v.All, err)
					}
				}
				s.mu.Unlock()
			}
		}
		for _, p := range []protocol{viaRedis, viaMemcached} {
			conn := f.dial(p)
			for _, line := range writeCommands[p] {
				if !strings.HasPrefix(strings.ToLower(line), "flush") {
					line = strings.ReplaceAll(line, "$version", "1")
					run(conn, line, func() string { return conn.call(line).text })
				}
			}
		}
		conn := f.dial(viaRedis)
		for _, line := range []string{"SET a 3 KEEPTTL", "SET a 3 NX", "SET a 3 XX", "SET a 3 GET", "GETEX a PERSIST",
			"GETEX a EX 100", "GETEX a PXAT 1", "EXPIRE a -1", "EXPIRE a 100 LT", "RENAME a a", "COPY a b"} {
			run(conn, line, func() string { return conn.call(line).text })
		}
		conn = f.dial(viaMemcached)
		for _, line := range []string{"md a x", "md a x T100", "mg a T100", "mg a T-1", "ma a N100"} {
			run(conn, line, func() string { conn.send(line + "\r\n"); return conn.readLine() })
		}
	})
}
