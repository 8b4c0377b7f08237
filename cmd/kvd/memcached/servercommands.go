package memcached

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"strconv"
	"strings"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/tcp"
	"kvd/lsm/kv"
	"kvd/replication/client"
)

// serverVersion is the memcached version that the server reports: the last one without the meta
// commands.
const serverVersion = "1.5.22"

func versionCommand(*session, *request) (string, error) {
	return "VERSION " + serverVersion, nil
}

func quit(s *session, _ *request) (string, error) {
	s.IsClosing = true
	return "", nil
}

// verbosity is accepted for compatibility and has no effect.
func verbosity(*session, *request) (string, error) { return "OK", nil }

func statsCommand(s *session, q *request) (string, error) {
	d := s.server
	number := func(n uint64) string { return strconv.FormatUint(n, 10) }
	connections := strconv.Itoa(tcp.Connections)
	gets, hits := d.stats.gets.Load(), d.stats.hits.Load()
	stats := [][2]string{
		{"pid", strconv.Itoa(os.Getpid())},
		{"uptime", strconv.FormatInt(int64(time.Since(d.started)/time.Second), 10)},
		{"time", strconv.FormatInt(time.Now().Unix(), 10)},
		{"version", serverVersion},
		{"kvd_version", d.o.Version},
		{"pointer_size", strconv.Itoa(strconv.IntSize)},
		{"max_connections", connections},
		{"curr_connections", strconv.Itoa(d.Count())},
		{"cmd_total", number(d.stats.commands.Load())},
		{"cmd_get", number(gets)},
		{"get_hits", number(hits)},
		{"get_misses", number(gets - min(gets, hits))},
	}
	if len(q.words) > 0 {
		switch string(q.words[0]) {
		case "settings":
			stats = [][2]string{{"maxconns", connections},
				{"item_size_max", strconv.Itoa(kv.MaxValueBytes)}, {"evictions", "off"}}
		case "items", "slabs", "sizes", "conns": // memcached internals that kvd does not have
			stats = nil
		case "reset":
			d.stats.commands.Store(0)
			d.stats.gets.Store(0)
			d.stats.hits.Store(0)
			return "RESET", nil
		default:
			return "", errUnknown
		}
	}
	var reply strings.Builder
	for _, stat := range stats {
		reply.WriteString("STAT " + stat[0] + " " + stat[1] + "\r\n")
	}
	return reply.String() + "END", nil
}

// touchAndGet implements gat and gats. A touch assigns a new CAS value, which gats must return. A
// value that the touch expires is still returned.
func touchAndGet(s *session, q *request) (string, error) {
	read := *commands["get"]
	read.traits |= q.traits & versioned
	if len(q.keys) > 1 {
		read.traits |= continues
	}
	lookup := request{command: &read, arguments: q.arguments}
	// Only gats takes two steps: it returns the version that the touch assigns, if the value stays.
	// The local clock only chooses between the two forms. The store decides what has expired.
	e := expiryOf(q.exptime)
	if q.traits&versioned == 0 || e.TTL < 0 || e.At > 0 && e.At <= time.Now().UnixMilli() {
		read.traits, read.needs, read.on = read.traits|writes|loose, q.needs, getAndTouch
		return "", s.ExecuteBatches([]request{lookup})
	}
	write := command{traits: writes | loose | read.traits&continues, needs: q.needs, on: touchText}
	touched := request{command: &write, arguments: q.arguments, isQuiet: true}
	read.traits |= continues
	if err := s.ExecuteBatches([]request{touched}); err != nil {
		return "", err
	}
	return "", s.ExecuteBatches([]request{lookup})
}

// flushAll implements flush_all. Keys that are written concurrently may survive.
func flushAll(s *session, q *request) (string, error) {
	if !s.server.o.Flush {
		return "", errNoFlush
	}
	if len(q.words) > 0 {
		delay, err := strconv.ParseInt(string(q.words[0]), 10, 64)
		if err != nil || len(q.words) > 1 {
			return "", errExptime
		}
		if delay > 0 {
			return "", errFlushDelay
		}
	}
	const scanTime, part = 10 * time.Minute, 1000
	d := s.server
	ctx, cancel := context.WithTimeout(d.Context, scanTime)
	defer cancel()
	var keys [][]byte
	hasBegun := false
	wipe := func() error {
		if err := s.authorize(q); err != nil {
			return err
		}
		hasBegun = true
		r := request{command: commands["delete"], isQuiet: true}
		r.keys, keys = keys, nil
		return s.ExecuteBatches([]request{r})
	}
	err := d.o.Store.ScanValues(ctx, d.prefix, frontend.PrefixEnd(d.prefix), 0,
		client.ReadOptions{},
		func(key []byte, _ client.Values) error {
			if keys = append(keys, bytes.Clone(key[len(d.prefix):])); len(keys) < part {
				return nil
			}
			return wipe()
		})
	if err == nil && len(keys) > 0 {
		err = wipe()
	}
	if err != nil && hasBegun {
		err = fmt.Errorf("%w: flush_all may have deleted only some keys, repeat it: %v",
			client.ErrInDoubt, err)
	}
	return "OK", err
}
