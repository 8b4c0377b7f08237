package memcached

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"strconv"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/hashpages"
	"kvd/lsm/kv"
	"kvd/replication/client"
)

// serverVersion is the memcached version that the server reports, and whose behavior it follows.
const serverVersion = "1.6.18"

var (
	versionCommand   = constantCommand(frontend.User, reply{word: "VERSION", data: serverVersion})
	verbosityCommand = constantCommand(frontend.User, reply{word: "OK"}) // it has no effect
	noopCommand      = constantCommand(frontend.User, reply{word: "MN"})
	quitCommand      = &serverCommand{needs: frontend.Nothing, do: quit}
	statsCommand     = &serverCommand{name: "stats", needs: frontend.User, do: serverStats}
	flushCommand     = &serverCommand{name: "flush_all", needs: frontend.Admin, do: flushAll}
)

// constantCommand returns a command that always replies with r, if the caller has the given rights.
func constantCommand(needs frontend.Need, r reply) *serverCommand {
	return &serverCommand{needs: needs,
		do: func(*session, *request) (*reply, error) { return &r, nil }}
}

func quit(s *session, _ *request) (*reply, error) {
	s.IsClosing = true
	return &reply{}, nil
}

func serverStats(s *session, q *request) (*reply, error) {
	d := s.server
	number := func(n uint64) string { return strconv.FormatUint(n, 10) }
	connections := strconv.Itoa(d.Limit())
	gets := d.stats.gets.Load()
	hits := d.stats.hits.Load()
	cache := d.o.Cache()
	stats := [][2]string{
		{"pid", strconv.Itoa(os.Getpid())},
		{"uptime", strconv.FormatInt(int64(time.Since(d.started)/time.Second), 10)},
		{"time", strconv.FormatInt(d.o.Store.Now().Unix(), 10)},
		{"version", serverVersion},
		{"kvd_version", d.o.Version},
		{"pointer_size", strconv.Itoa(strconv.IntSize)},
		{"max_connections", connections},
		{"curr_connections", strconv.Itoa(d.Count())},
		{"rejected_connections", number(d.Rejected())},
		{"cmd_total", number(d.stats.commands.Load())},
		{"cmd_get", number(gets)},
		{"get_hits", number(hits)},
		{"get_misses", number(gets - min(gets, hits))},
		{"evictions", number(cache.Evicted)},
		{"limit_maxbytes", number(uint64(cache.Bytes))},
	}

	if len(q.words) > 0 {
		switch string(q.words[0]) {
		case "settings":
			evictions := "off"
			if cache.IsOn {
				evictions = "on"
			}
			stats = [][2]string{{"maxconns", connections},
				{"item_size_max", strconv.Itoa(kv.MaxValueBytes)}, {"evictions", evictions}}
		case "items", "slabs", "sizes", "conns": // memcached internals that kvd does not have
			stats = nil
		case "reset":
			d.stats.commands.Store(0)
			d.stats.gets.Store(0)
			d.stats.hits.Store(0)
			return &reply{word: "RESET"}, nil
		default:
			return nil, errUnknown
		}
	}

	return &reply{stats: stats, word: "END"}, nil
}

// errScanAgain restarts the scan of flushAll after FlushByFloors, which has probably removed the
// remaining keys without a write for each.
var errScanAgain = errors.New("the scan must be repeated")

// flushAll implements flush_all. Keys that are written concurrently may survive. It leaves the
// pages of large Redis hashes to the sweeper, because a hash that survives must keep its pages. The
// sweeper is the background task that deletes the pages of hashes that no longer exist.
//
// It scans the keys and deletes them in batches. A cluster with many keys first tries floors, which
// hide all earlier values of a partition with a single write; see frontend.Options.FlushByFloors.
func flushAll(s *session, q *request) (*reply, error) {
	if !s.server.o.Flush {
		return nil, errNoFlush
	}
	if len(q.words) > 1 || (len(q.words) == 1 && q.readExptime(q.words[0]) != nil) {
		return nil, errExptime
	}
	if q.exptime > 0 {
		return nil, errFlushDelay
	}

	const scanTime, batchKeys = 10 * time.Minute, 1000
	if err := s.RefuseDeletes(); err != nil {
		return nil, err
	}

	d := s.server
	ctx, cancel := context.WithTimeout(d.Context, scanTime)
	defer cancel()

	var keys [][]byte
	hasBegun := false // some keys may have been deleted
	mayUseFloors := d.o.Cluster != nil
	// wipe deletes the collected keys, unless the caller's rights have been revoked meanwhile. If a
	// cluster has a whole batch of keys, the first call tries FlushByFloors instead.
	wipe := func() error {
		if err := s.authorize(q); err != nil {
			return err
		}
		hasBegun = true
		if mayUseFloors && len(keys) == batchKeys {
			mayUseFloors = false
			keys = nil
			// true selects all Redis databases, so the database number 0 is ignored.
			return cmp.Or(d.o.FlushByFloors(ctx, 0, true), errScanAgain)
		}
		reqs := quietDelete(keys)
		keys = nil
		return s.ExecuteBatches(reqs)
	}

	collect := func(key []byte, _ client.Values) error {
		if hashpages.IsPart(key) {
			return nil
		}
		keys = append(keys, bytes.Clone(key[len(d.prefix):]))
		if len(keys) < batchKeys {
			return nil
		}
		return wipe()
	}

	err := errScanAgain
	for errors.Is(err, errScanAgain) {
		err = d.o.Store.ScanValues(ctx, d.prefix, frontend.PrefixEnd(d.prefix), 0,
			client.ReadOptions{}, collect)
	}
	if err == nil && len(keys) > 0 {
		err = wipe()
	}
	if err != nil {
		s.NoteFailure(err)
	}
	if err != nil && hasBegun {
		err = fmt.Errorf("%w: flush_all may have deleted only some keys, repeat it: %v",
			client.ErrInDoubt, err)
	}
	return &reply{word: "OK"}, err
}
