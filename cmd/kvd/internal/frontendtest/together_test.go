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
	"kvd/cmd/kvd/internal/frontend/storetest"
	"kvd/replication/client"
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

func (s *widthStore) Get(ctx context.Context, key []byte, o client.ReadOptions) (client.Values, error) {
	s.record("get", 1)
	return s.Store.Get(ctx, key, o)
}

func (s *widthStore) GetAll(ctx context.Context, keys [][]byte, o client.ReadOptions) ([]client.Values, error) {
	s.record("get", len(keys))
	return s.Store.GetAll(ctx, keys, o)
}

func (s *widthStore) GetEach(ctx context.Context, keys [][]byte, o client.ReadOptions,
	result func(int, client.Values, error)) {
	s.record("get", len(keys))
	s.Store.GetEach(ctx, keys, o, func(i int, v client.Values, err error) {
		if string(keys[i]) == "atomic/bad" {
			v, err = client.Values{}, client.ErrOverloaded
		}
		result(i, v, err)
	})
}

func (s *widthStore) PutEach(ctx context.Context, writes []client.Write, result func(int, client.Written, error)) {
	s.record("put", len(writes))
	s.Store.PutEach(ctx, writes, func(i int, w client.Written, err error) {
		if string(writes[i].Key) == "atomic/bad" {
			err = client.ErrInDoubt
		}
		result(i, w, err)
	})
}

// numbered repeats format for the numbers 10 to 99.
func numbered(format string) (text string) {
	for i := 10; i < 100; i++ {
		text += strings.ReplaceAll(format, "#", fmt.Sprint(i))
	}
	return text
}

func TestCommandsShareMultiKeyRequests(t *testing.T) {
	t.Parallel()
	store := &widthStore{Store: frontend.Alone(storetest.Node(t))}
	defer store.Close()
	f := startFrontEnds(t, frontend.Options{Store: store})
	defer f.close()
	conns := map[protocol]*bufio.ReadWriter{}
	for _, c := range []struct {
		p                     protocol
		request, reply, calls string
	}{
		{viaRedis, numbered("SET k# v#\r\n"), numbered("+OK\r\n"), "put16 put64 put10"},
		{viaRedis, numbered("GET k#\r\n"), numbered("$3\r\nv#\r\n"), "get16 get64 get10"},
		{viaRedis, "MSET" + numbered(" k# w#") + "\r\n", "+OK\r\n", "put64 put26"},
		{viaRedis, "MGET" + numbered(" k#") + "\r\n", "*90\r\n" + numbered("$3\r\nw#\r\n"), "get16 get64 get10"},
		{viaMemcached, numbered("set k# 0 0 3\r\nx#\r\n"), numbered("STORED\r\n"), "put16 put64 put10"},
		{viaMemcached, "get" + numbered(" k#") + "\r\n", numbered("VALUE k# 0 3\r\nx#\r\n") + "END\r\n",
			"get16 get64 get10"},
		// Commands on one key keep their order, and an expiry in the past deletes the key.
		{viaRedis, "SET a 1\r\nSET b 2 EX 100\r\nSET k10 3 PXAT 1\r\nGET a\r\nEXISTS k10\r\nTTL b\r\nSET a 4\r\n",
			"+OK\r\n+OK\r\n+OK\r\n$1\r\n1\r\n:0\r\n:100\r\n+OK\r\n", "put3 get3 get1"},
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
