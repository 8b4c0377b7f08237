package frontendtest

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"strings"
	"sync"
	"testing"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/replication/client"
	"kvd/replication/cluster"
	"kvd/replication/localtxn"
	"kvd/replication/wire"
)

// widthStore records the number of keys in each call. It rejects the key "bad".
type widthStore struct {
	frontend.Store
	mu    sync.Mutex
	calls []string
}

func (s *widthStore) record(method string, keys int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.calls = append(s.calls, fmt.Sprint(method, keys))
}

func (s *widthStore) take() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	calls := strings.Join(s.calls, " ")
	s.calls = nil
	return calls
}

func (s *widthStore) Start(requests []*frontend.Request) {
	s.record("start", len(requests))
	var valid []*frontend.Request
	for _, r := range requests {
		switch {
		case string(r.Op.Key) != "atomic/bad":
			valid = append(valid, r)
		case r.Op.Kind == wire.KindWrite:
			r.Done(localtxn.Held{}, client.ErrInDoubt)
		default:
			r.Done(localtxn.Held{}, client.ErrOverloaded)
		}
	}
	s.Store.Start(valid)
}

func (s *widthStore) ReadVectors(all []*cluster.Vector) {
	for _, v := range all {
		s.record("vector", len(v.Keys))
	}
	faulty := faultyStore{Store: s.Store, inject: func(c storeCall) *fault {
		if c.key == "atomic/bad" {
			return overloaded
		}
		return nil
	}}
	faulty.ReadVectors(all)
}

func (s *widthStore) Get(ctx context.Context, key []byte, o client.ReadOptions) (client.Values, error) {
	s.record("get", 1)
	if string(key) == "atomic/bad" {
		return client.Values{}, client.ErrOverloaded
	}
	return s.Store.Get(ctx, key, o)
}

func (s *widthStore) GetAll(ctx context.Context, keys [][]byte, o client.ReadOptions) ([]client.Values, error) {
	s.record("get", len(keys))
	return s.Store.GetAll(ctx, keys, o)
}

func (s *widthStore) PutEach(ctx context.Context, writes []client.Write, result func(int, client.Written, error)) {
	s.record("put", len(writes))
	s.Store.PutEach(ctx, writes, result)
}

func (s *widthStore) Transact(ctx context.Context, txn client.Txn) (client.TxnResult, error) {
	s.record("txn", len(txn.Reads)+len(txn.Writes))
	return s.Store.Transact(ctx, txn)
}

// numbered repeats format for the numbers 10 to 99.
func numbered(format string) (text string) {
	for i := 10; i < 100; i++ {
		text += strings.ReplaceAll(format, "#", fmt.Sprint(i))
	}
	return text
}

func TestUnorderedCommandsShareMultiKeyRequests(t *testing.T) {
	t.Parallel()
	o := startLinkedCluster(t, 1)
	store := &widthStore{Store: o.Store}
	defer store.Close()
	o.Store, o.UnorderedPipelines = store, true
	f := startFrontEnds(t, o)
	defer f.close()
	const batches = "start16 start64 start10"
	conns := map[protocol]*bufio.ReadWriter{}
	for _, c := range []struct {
		p                     protocol
		request, reply, calls string
	}{
		{viaRedis, numbered("SET k# v#\r\n"), numbered("+OK\r\n"), batches},
		{viaRedis, numbered("GET k#\r\n"), numbered("$3\r\nv#\r\n"), "vector90"},
		{viaRedis, numbered("HGET h# f\r\n"), numbered("$-1\r\n"), "vector90"},
		// A command that is not plain runs beside those that are.
		{viaRedis, "GET k10\r\nINCR n\r\nSET k11 1\r\nZCARD z\r\n", "$3\r\nv10\r\n:1\r\n+OK\r\n:0\r\n", "start3"},
		{viaRedis, "MSET" + numbered(" k# w#") + "\r\n", "+OK\r\n", "txn90"},
		{viaRedis, "MGET" + numbered(" k#") + "\r\n", "*90\r\n" + numbered("$3\r\nw#\r\n"), "vector90"},
		{viaMemcached, numbered("set k# 0 0 3\r\nx#\r\n"), numbered("STORED\r\n"), batches},
		{viaMemcached, "get" + numbered(" k#") + "\r\n", numbered("VALUE k# 0 3\r\nx#\r\n") + "END\r\n",
			"vector90"},
		{viaMemcached, "get {t}a {t}b {t}a\r\n", "END\r\n", "vector2"},
		// Commands on one key keep their order, and an expiry in the past deletes the key.
		{viaRedis, "SET a 1\r\nSET b 2 EX 100\r\nSET k10 3 PXAT 1\r\nGET a\r\nEXISTS k10\r\nSET a 4\r\n",
			"+OK\r\n+OK\r\n+OK\r\n$1\r\n1\r\n:0\r\n+OK\r\n", "start3 start2 start1"},
		{viaRedis, "TTL b\r\n", ":100\r\n", "get1"},
	} {
		if conns[c.p] == nil {
			conn := f.dial(c.p).Conn
			conns[c.p] = bufio.NewReadWriter(bufio.NewReader(conn), bufio.NewWriter(conn))
		}
		rw, got := conns[c.p], make([]byte, len(c.reply))
		_, _ = rw.WriteString(c.request)
		_ = rw.Flush() // the read reports a failure
		if _, err := io.ReadFull(rw, got); err != nil || string(got) != c.reply {
			t.Fatalf("%.30q: %.200q, %v", c.request, got, err)
		}
		if calls := store.take(); calls != c.calls {
			t.Errorf("%.30q made the calls %s, want %s", c.request, calls, c.calls)
		}
	}
	rw := conns[viaRedis]
	_, _ = rw.WriteString("SET x 1\r\nSET bad 1\r\nGET bad\r\nGET x\r\n")
	_ = rw.Flush()
	for _, want := range []string{"+OK", "outcome unknown", "overloaded", "$1"} {
		if line, err := rw.ReadString('\n'); err != nil || !strings.Contains(line, want) {
			t.Errorf("with one failing key: got %q, %v; want %q", line, err, want)
		}
	}
}
