package frontendtest

import (
	"errors"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/storetest"
	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/replication/node"
)

// diskFault fails all operations of one kind on the files with one suffix, or with .tmp after it.
type diskFault struct {
	kind   vfs.OpKind
	suffix string
	err    error
}

func (f diskFault) String() string { return f.kind.String() + " of " + f.suffix + ": " + f.err.Error() }

var diskFaults = []diskFault{
	{vfs.OpReadAt, ".sst", syscall.EIO},
	{vfs.OpSync, ".wal", syscall.EIO},
	{vfs.OpWriteAt, ".wal", syscall.ENOSPC},
}

// standalone is a node whose front ends use its engine directly, without a frontend.Store.
type standalone struct {
	*bench
	disk  *vfs.Mem
	db    *lsm.DB
	store frontend.Store
	fault atomic.Pointer[diskFault]
	hits  atomic.Int64
}

func (s *standalone) open() {
	fs := vfs.NewFault(s.disk, func(op vfs.Op) error {
		if f := s.fault.Load(); f != nil && op.Kind == f.kind && strings.Contains(op.Name, f.suffix) {
			s.hits.Add(1)
			return f.err
		}
		return nil
	})
	var err error
	if s.db, err = lsm.Open("/db", lsm.Options{FS: fs, MemtableBytes: 64 << 10, CacheBytes: 64 << 10}); err != nil {
		s.t.Fatal(err)
	}
	if err := node.InitStandalone(s.db); err != nil {
		s.t.Fatal(err)
	}
	node := node.New(s.db, node.Options{})
	s.store = frontend.Standalone(node)
	if s.bucket != atomicBucket {
		storetest.SetRule(s.t, s.store, s.bucket, "linearizable")
	}
	s.attach(startFrontEnds(s.t, frontend.Options{Store: s.store, Node: node, Bucket: s.bucket}))
}

// kill ends the process. All that it has written stays, synced or not.
func (s *standalone) kill() {
	s.disk = s.disk.Crash(nil, vfs.KeepAll)
	if err := errors.Join(s.close(), s.store.Close()); err != nil {
		s.t.Error(err)
	}
	_ = s.db.Close() // it repeats the injected error
}

// try runs a request on keys that are only in a table, and checks them after a restart.
func (s *standalone) try(start state, q request, f diskFault) {
	s.disk, s.now = vfs.NewMem(), state{}
	s.open()
	s.restore(start)
	c := s.client(q.commands[0].protocol)
	q = s.prepare(c, q)
	if err := s.db.Flush(); err != nil {
		s.t.Fatal(err)
	}
	synctest.Wait()
	s.fault.Store(&f)
	r := c.do(q)
	s.kill()
	s.fault.Store(nil)
	s.open()
	if end := s.observe(func(string) bool { return true }); !slices.Contains(start.afterRequest(q, r), end) {
		s.report("the replies are not true", start, q, f, r)
	}
	s.kill()
}

// At a standalone node the calls that can fail are those of the disk.
func TestWritesUnderDiskFaults(t *testing.T) {
	if testing.Short() {
		t.Skip("it opens a database twice for each command and fault")
	}
	t.Parallel()
	for _, f := range diskFaults {
		t.Run(f.String(), func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				s := &standalone{bench: &bench{t: t, bucket: atomicBucket}}
				for p, lines := range writeCommands {
					for _, line := range lines {
						c := command{protocol: p, line: line}
						requests := forms(c)
						if !isLong {
							requests = requests[:1]
						}
						for _, q := range requests {
							s.try(startStates(c)[0], q, f)
						}
					}
				}
				if s.hits.Load() < int64(len(writeCommands[viaRedis])) {
					t.Errorf("the fault occurred only %d times", s.hits.Load())
				}
			})
		})
	}
}
