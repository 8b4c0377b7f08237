package filecache

import (
	"bytes"
	"errors"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/sys/unix"

	"kvd/lsm/vfs"
)

// residentFile is a real file that may be read through a mapping. Its tests run in a synctest
// bubble, where no read is slow and the time passes only on request.
type residentFile struct {
	*File
	t        *testing.T
	path     string
	fits     bool
	contents []byte
}

func withResidentFile(t *testing.T, test func(f *residentFile)) {
	if !hasAddressSpace() {
		t.Skip("files are not mapped")
	}
	synctest.Test(t, func(t *testing.T) {
		f := &residentFile{t: t, path: filepath.Join(t.TempDir(), "table"), fits: true,
			contents: bytes.Repeat([]byte("0123456789"), 1<<20)}
		f.check(os.WriteFile(f.path, f.contents, 0o600))

		cache := New(vfs.OS, 0)
		cache.AllowMappedReads(func() bool { return f.fits })
		var err error
		f.File, err = cache.Open(f.path)
		f.check(err)
		defer f.Close()
		_, err = f.Size()
		f.check(err)

		test(f)
	})
}

func (f *residentFile) check(err error) {
	f.t.Helper()
	if err != nil {
		f.t.Fatal(err)
	}
}

func (f *residentFile) readsMapped() bool {
	p := make([]byte, 100)
	isMapped := f.ReadMapped(p, 12345)
	if isMapped && !bytes.Equal(p, f.contents[12345:][:100]) {
		f.t.Fatalf("read %q", p)
	}
	return isMapped
}

// becomesMapped reports whether reads use the mapping after enough of them for two checks.
func (f *residentFile) becomesMapped() bool {
	for range 2 * readsPerCheck(int64(len(f.contents)), false) {
		if f.readsMapped() {
			return true
		}
	}
	return false
}

// evictEnd removes the last megabytes of the file from the page cache.
func (f *residentFile) evictEnd() {
	file, err := os.Open(f.path)
	f.check(err)
	defer file.Close()
	f.check(errors.Join(file.Sync(), unix.Fadvise(int(file.Fd()), 6<<20, 0, unix.FADV_DONTNEED)))

	data, err := unix.Mmap(int(file.Fd()), 0, len(f.contents), unix.PROT_READ, unix.MAP_SHARED)
	f.check(err)
	defer unmap(data)
	if isInPageCache(data) {
		f.t.Skip("the file system does not evict pages")
	}
}

func TestFewReadsMapNothing(t *testing.T) {
	withResidentFile(t, func(f *residentFile) {
		for range len(f.contents)/bytesPerFirstCheck - 1 {
			f.readsMapped()
		}
		if f.mapping.region.Load() != nil {
			f.t.Error("the file is mapped already")
		}
		if !f.becomesMapped() {
			f.t.Error("the file is not mapped after further reads")
		}
	})
}

// The reads all go to one page that is cached, so their own success is no evidence.
func TestPartlyEvictedFileIsNotReadThroughItsMapping(t *testing.T) {
	withResidentFile(t, func(f *residentFile) {
		f.evictEnd()
		if f.becomesMapped() {
			f.t.Fatal("a read may wait in a page fault")
		}

		_, err := os.ReadFile(f.path)
		f.check(err)
		if !f.becomesMapped() {
			f.t.Error("the file is not mapped although it is cached again")
		}
	})
}

func TestEvidenceOfResidencyExpires(t *testing.T) {
	changes := map[string]func(*residentFile){
		"eviction": (*residentFile).evictEnd,
		"growth":   func(f *residentFile) { f.fits = false },
	}
	for name, change := range changes {
		t.Run(name, func(t *testing.T) {
			withResidentFile(t, func(f *residentFile) {
				if !f.becomesMapped() {
					f.t.Fatal("the file is not mapped")
				}
				time.Sleep(residencyPeriod)
				if f.readsMapped() || !f.becomesMapped() {
					f.t.Fatal("the evidence must expire, and then be renewed")
				}

				change(f)
				time.Sleep(residencyPeriod)
				if f.becomesMapped() {
					f.t.Error("reads still use the mapping")
				}
			})
		})
	}
}

func TestFaultEndsMappedReads(t *testing.T) {
	withResidentFile(t, func(f *residentFile) {
		if !f.becomesMapped() {
			f.t.Fatal("the file is not mapped")
		}
		f.check(os.Truncate(f.path, 0))
		if f.readsMapped() || f.becomesMapped() {
			f.t.Error("a truncated file is read through its mapping")
		}
	})
}
