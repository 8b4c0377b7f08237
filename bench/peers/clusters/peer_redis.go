package main

import (
	"bufio"
	"cmp"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"

	"kvd/bench"
	"kvd/bench/peers/clusters/driver"

	"kvd/cmd/kvprove/testaddr"
)

// redis is the client of a Redis primary, which syncs each write. If there is a replica, the client
// then waits for it with WAIT 1. Each caller uses a connection of its own.
type redis struct {
	driver.PointTarget
	addr       string
	hasReplica bool

	mu   sync.Mutex
	idle []*redisConn
}

type redisConn struct {
	net.Conn
	in      *bufio.Reader
	request []byte
}

// startRedisServer starts a server that syncs each write. It does not wait until it is ready.
func startRedisServer(g *group, addr string, extraArgs ...string) error {
	host, port, _ := net.SplitHostPort(addr)
	name := "redis" + port
	if err := os.Mkdir(filepath.Join(g.dir, name), 0o755); err != nil {
		return err
	}
	args := []string{"--bind", host, "--port", port, "--dir", name, "--appendonly", "yes",
		"--appendfsync", "always", "--save", "", "--repl-diskless-sync-delay", "0"}
	_, err := g.start(name, g.command("redis-server", append(args, extraArgs...)...))
	return err
}

func newRedisClient(g *group, addr string) *redis {
	r := &redis{addr: addr}
	g.cleanups = append(g.cleanups, func() {
		for _, c := range r.idle {
			_ = c.Close()
		}
	})
	return r
}

func startRedis(g *group) (bench.Target, error) {
	r := newRedisClient(g, testaddr.Free())
	r.hasReplica = true
	if err := startRedisServer(g, r.addr); err != nil {
		return nil, err
	}
	host, port, _ := net.SplitHostPort(r.addr)
	if err := startRedisServer(g, testaddr.Free(), "--replicaof", host, port); err != nil {
		return nil, err
	}
	return r, retry(g.ctx, func() error { return r.Put([]byte("ready"), nil) })
}

// with calls use with a connection that no other caller has.
func (r *redis) with(use func(*redisConn) error) error {
	var c *redisConn
	r.mu.Lock()
	if n := len(r.idle); n > 0 {
		c = r.idle[n-1]
		r.idle = r.idle[:n-1]
	}
	r.mu.Unlock()

	if c == nil {
		conn, err := net.Dial("tcp", r.addr)
		if err != nil {
			return err
		}
		c = &redisConn{Conn: conn, in: bufio.NewReader(conn)}
	}

	if err := use(c); err != nil {
		return errors.Join(err, c.Close())
	}

	r.mu.Lock()
	defer r.mu.Unlock()
	r.idle = append(r.idle, c)
	return nil
}

func (r *redis) Put(key, value []byte) error {
	return r.setAll([][]byte{key}, value, r.hasReplica)
}

// setAll sends a pipeline of SETs.
func (r *redis) setAll(keys [][]byte, value []byte, awaitsReplica bool) error {
	return r.with(func(c *redisConn) error {
		c.request = c.request[:0]
		for _, key := range keys {
			c.request = appendCommand(c.request, []byte("SET"), key, value)
		}
		if awaitsReplica {
			c.request = appendCommand(c.request, []byte("WAIT"), []byte("1"), []byte("1000"))
		}

		_, err := c.Write(c.request)
		for i := 0; i < len(keys) && err == nil; i++ {
			_, err = c.readLine('+')
		}
		if err != nil || !awaitsReplica {
			return err
		}

		replicas, err := c.readLine(':')
		if err == nil && replicas == "0" {
			err = errors.New("the replica has not acknowledged the write")
		}
		return err
	})
}

func (r *redis) Get(dst, key []byte) (value []byte, found bool, err error) {
	value = dst
	err = r.with(func(c *redisConn) error {
		c.request = appendCommand(c.request[:0], []byte("GET"), key)
		if _, err := c.Write(c.request); err != nil {
			return err
		}
		value, found, err = c.readValue(dst)
		return err
	})
	return value, found, err
}

// getAll sends a pipeline of GETs, and fails unless all keys have a value.
func (r *redis) getAll(keys [][]byte) error {
	return r.with(func(c *redisConn) error {
		c.request = c.request[:0]
		for _, key := range keys {
			c.request = appendCommand(c.request, []byte("GET"), key)
		}
		if _, err := c.Write(c.request); err != nil {
			return err
		}
		for range keys {
			if _, found, err := c.readValue(c.request[:0]); err != nil || !found {
				return cmp.Or(err, errors.New("a read found no value"))
			}
		}
		return nil
	})
}

// readValue appends the response to a GET to dst.
func (c *redisConn) readValue(dst []byte) (value []byte, found bool, err error) {
	line, err := c.readLine('$')
	if err != nil {
		return dst, false, err
	}
	n, err := strconv.Atoi(line)
	if err != nil || n < 0 {
		return dst, false, err
	}
	value = slices.Grow(dst, n+2)[:len(dst)+n]
	_, err = io.ReadFull(c.in, value[len(dst):len(value)+2]) // with the line end
	return value, true, err
}

func appendCommand(dst []byte, words ...[]byte) []byte {
	dst = append(strconv.AppendInt(append(dst, '*'), int64(len(words)), 10), "\r\n"...)
	for _, word := range words {
		dst = append(strconv.AppendInt(append(dst, '$'), int64(len(word)), 10), "\r\n"...)
		dst = append(append(dst, word...), "\r\n"...)
	}
	return dst
}

// readLine reads a response line of the given RESP type and returns its content.
func (c *redisConn) readLine(kind byte) (string, error) {
	line, err := c.in.ReadString('\n')
	if err != nil {
		return "", err
	}
	if line[0] != kind {
		return "", fmt.Errorf("unexpected response %q", line)
	}
	return strings.TrimSpace(line[1:]), nil
}
