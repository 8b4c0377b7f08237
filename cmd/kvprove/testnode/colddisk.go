package testnode

import (
	"bytes"
	"fmt"
	"sync"
	"testing"

	"kvd/lsm/vfs"
)

// ColdDisk imitates an empty page cache. A read is in flight from TryReadAt until ReadAt.
type ColdDisk struct {
	vfs.FS
	Mu          sync.Mutex
	inFlight    map[string]bool
	maxInFlight int
	Failure     error
}

type coldFile struct {
	vfs.File
	disk *ColdDisk
	name string
}

func NewColdDisk() *ColdDisk { return &ColdDisk{FS: vfs.NewMem(), inFlight: map[string]bool{}} }

func (d *ColdDisk) Open(name string) (vfs.File, error) {
	f, err := d.FS.Open(name)
	if err != nil {
		return nil, err
	}
	return coldFile{f, d, name}, nil
}

func (f coldFile) TryReadAt(_ []byte, off int64) (filled, started bool) {
	f.disk.Mu.Lock()
	defer f.disk.Mu.Unlock()
	f.disk.inFlight[fmt.Sprint(f.name, off)] = true
	f.disk.maxInFlight = max(f.disk.maxInFlight, len(f.disk.inFlight))
	return false, true
}

func (f coldFile) ReadAt(p []byte, off int64) (int, error) {
	f.disk.Mu.Lock()
	defer f.disk.Mu.Unlock()
	delete(f.disk.inFlight, fmt.Sprint(f.name, off))
	if f.disk.Failure != nil {
		return 0, f.disk.Failure
	}
	return f.File.ReadAt(p, off)
}

// ColdKeys is the size of a batch. It exceeds the number of workers.
const ColdKeys = 48

// ColdValue fills a block.
var ColdValue = bytes.Repeat([]byte("v"), 5000)

func (d *ColdDisk) CheckOverlap(t *testing.T, what string) {
	t.Helper()
	d.Mu.Lock()
	defer d.Mu.Unlock()
	if d.maxInFlight < ColdKeys*3/4 {
		t.Errorf("%s of %d keys had at most %d disk reads in flight", what, ColdKeys, d.maxInFlight)
	}
	d.maxInFlight = 0
}
