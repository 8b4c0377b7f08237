package replication

import (
	"bytes"
	"errors"
	"fmt"
	"sync"
	"testing"
	"time"

	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/replication/localtxn"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// coldDisk imitates an empty page cache. A read is in flight from TryReadAt until ReadAt.
type coldDisk struct {
	vfs.FS
	mu       sync.Mutex
	inFlight map[string]bool
	most     int
	failure  error
}

type coldFile struct {
	vfs.File
	disk *coldDisk
	name string
}

func newColdDisk() *coldDisk { return &coldDisk{FS: vfs.NewMem(), inFlight: map[string]bool{}} }

func (d *coldDisk) Open(name string) (vfs.File, error) {
	f, err := d.FS.Open(name)
	if err != nil {
		return nil, err
	}
	return coldFile{f, d, name}, nil
}

func (f coldFile) TryReadAt(_ []byte, off int64) (filled, started bool) {
	f.disk.mu.Lock()
	defer f.disk.mu.Unlock()
	f.disk.inFlight[fmt.Sprint(f.name, off)] = true
	f.disk.most = max(f.disk.most, len(f.disk.inFlight))
	return false, true
}

func (f coldFile) ReadAt(p []byte, off int64) (int, error) {
	f.disk.mu.Lock()
	defer f.disk.mu.Unlock()
	delete(f.disk.inFlight, fmt.Sprint(f.name, off))
	if f.disk.failure != nil {
		return 0, f.disk.failure
	}
	return f.File.ReadAt(p, off)
}

// coldKeys is the size of a batch. It exceeds the number of workers.
const coldKeys = 48

// coldValue fills a block.
var coldValue = bytes.Repeat([]byte("v"), 5000)

func (d *coldDisk) checkOverlap(t *testing.T, what string) {
	t.Helper()
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.most < coldKeys*3/4 {
		t.Errorf("%s of %d keys had at most %d disk reads in flight", what, coldKeys, d.most)
	}
	d.most = 0
}

func TestUncachedRequestsOfAMemberOverlap(t *testing.T) {
	if !overlapsReads {
		t.Skip("only the workers overlap reads on this system")
	}
	disks := []*coldDisk{newColdDisk(), newColdDisk(), newColdDisk()}
	l := newLocalClusterOn(t, 3, func(i int) lsm.Options { return lsm.Options{FS: disks[i]} })
	l.awaitBootstrap()
	run := func(prefix string, op wire.Op) (resps [][]byte) {
		var reqs [][]byte
		for i := range coldKeys {
			op.Key, op.Level = fmt.Append(nil, prefix, i), ring.All
			reqs = append(reqs, op.AppendTo(nil))
		}
		resps = make([][]byte, coldKeys)
		l.nodes[0].callCoreAll(time.Now().Add(hangTimeout), reqs, resps, nil)
		return resps
	}
	put := func(prefix string) {
		for _, resp := range run(prefix, wire.Op{Kind: wire.KindWrite, Value: coldValue}) {
			if _, err := wire.DecodeResponse(resp); err != nil {
				t.Fatal(err)
			}
		}
	}
	for _, prefix := range []string{"read", "overwritten", "unreadable"} {
		put(prefix)
	}
	if err := l.nodes[0].node.db.Compact(t.Context(), nil, nil); err != nil {
		t.Fatal(err)
	}
	for i, resp := range run("read", wire.Op{Kind: wire.KindRead}) {
		if !bytes.Contains(resp, coldValue) {
			t.Fatalf("key %d: %q", i, resp)
		}
	}
	disks[0].checkOverlap(t, "a read")
	put("overwritten")
	disks[0].checkOverlap(t, "a write")

	disks[0].mu.Lock()
	disks[0].failure = errors.New("unreadable sector")
	disks[0].mu.Unlock()
	for i, resp := range run("unreadable", wire.Op{Kind: wire.KindRead}) {
		if _, err := wire.DecodeResponse(resp); err == nil && !bytes.Contains(resp, coldValue) {
			t.Errorf("the failed read of key %d returned %q", i, resp)
		}
	}
}

func TestUncachedReadsOfAStandaloneBatchOverlap(t *testing.T) {
	disk := newColdDisk()
	db := openDB(t, "data", lsm.Options{FS: disk})
	if err := FoundAlone(db); err != nil {
		t.Fatal(err)
	}
	node := NewNode(db, NodeOptions{})
	err := node.Update(t.Context(), func(txn localtxn.Txn) error {
		for i := range 2 * coldKeys {
			txn.Put(account(i), coldValue, 0)
		}
		return nil
	})
	if err := errors.Join(err, db.Compact(t.Context(), nil, nil)); err != nil {
		t.Fatal(err)
	}
	var found int
	read := func(txn localtxn.Txn, first int) {
		found = 0
		for i := range coldKeys {
			if bytes.Equal(txn.Get(account(first+i)).Value, coldValue) {
				found++
			}
		}
	}
	if err := node.ViewBatch(func(txn localtxn.Txn) { read(txn, 0) }); err != nil || found != coldKeys {
		t.Errorf("a view found %d values: %v", found, err)
	}
	disk.checkOverlap(t, "a view")
	err = node.Update(t.Context(), func(txn localtxn.Txn) error { read(txn, coldKeys); return nil })
	if err != nil || found != coldKeys {
		t.Errorf("an update found %d values: %v", found, err)
	}
	disk.checkOverlap(t, "an update")
}
