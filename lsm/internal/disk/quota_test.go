package disk

import (
	"errors"
	"log/slog"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"kvd/lsm/vfs"
)

// The capacity of the Mem is a quota, because the volume does not report it.
func TestQuotaIsLearnedAndForgotten(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const quotaBytes = 4 << 20
		v := &volume{Mem: vfs.NewMem()}
		v.SetCapacity(quotaBytes)
		dirErr := v.MkdirAll("/db")
		table, err := v.Create("/db/table")
		if err = errors.Join(dirErr, err); err != nil {
			t.Fatal(err)
		}
		s := NewSpace(Config{MemtableBytes: 64 << 20, HasBallast: true}, v, "/db", slog.New(slog.DiscardHandler),
			func(u *Usage) { u.Tables, _ = table.Size() })
		s.Activate()
		resize := func(size int64) {
			if err := table.Truncate(size); err != nil {
				t.Fatal(err)
			}
		}
		want := func(capacity int64, isFull bool) {
			t.Helper()
			time.Sleep(quotaProbeInterval)
			if st := s.Measure(); st.Capacity != capacity || (st.Full != nil) != isFull {
				t.Fatalf("%+v, %v", st.Usage, st.Full)
			}
		}
		full := quotaBytes - v.UsedBytes()
		resize(full)
		s.Release(syscall.EDQUOT)
		want(quotaBytes, true)
		resize(full / 2)
		want(quotaBytes, false)
		resize(full)
		want(quotaBytes, true)
		v.SetCapacity(quotaBytes + quotaBytes/128)
		want(quotaBytes+quotaBytes/128, true)
		v.SetCapacity(2 * quotaBytes)
		want(50e6, false)
	})
}

// quotaBoundFile is a file of btrfs while its quota is exhausted.
type quotaBoundFile struct{ vfs.File }

func (quotaBoundFile) Truncate(int64) error { return syscall.EDQUOT }

func TestBallastIsReleasedIfTheQuotaPreventsItsTruncation(t *testing.T) {
	const size = 1 << 20
	mem := vfs.NewMem()
	b := ballast{fs: mem, name: "/ballast"}
	if err := b.grow(size); err != nil {
		t.Fatal(err)
	}
	b.file = quotaBoundFile{b.file}
	if !b.release() || mem.UsedBytes() != 0 || b.released != size {
		t.Fatalf("%d bytes are in use after the release of %+v", mem.UsedBytes(), b)
	}
	b.shrink(size / 2) // a measurement from before the release can ask for this
	if err := b.grow(size); err != nil || mem.UsedBytes() != size {
		t.Errorf("the new ballast has %d bytes: %v", mem.UsedBytes(), err)
	}
}
