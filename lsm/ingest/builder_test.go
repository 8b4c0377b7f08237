package ingest

import (
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"

	"kvd/lsm/kv"
	"kvd/lsm/vfs"
)

// build adds enough pairs for several tables, calls more, and finishes.
func build(fsys vfs.FS, more func(*Builder)) ([]string, error) {
	b, err := NewBuilder("ext", Options{FS: fsys, TableBytes: 600})
	if err != nil {
		return nil, err
	}
	for i := range 60 {
		_ = b.Put(fmt.Appendf(nil, "key%02d", i), []byte("value"))
	}
	more(b)
	return b.Finish()
}

func checkNothingLeft(t *testing.T, disk *vfs.Mem) {
	t.Helper()
	if names, _ := disk.List("ext"); len(names) > 0 || disk.OpenFiles() > 0 {
		t.Errorf("files %v remain, and %d are open", names, disk.OpenFiles())
	}
}

func TestBadInputFailsTheBuilderAndLeavesNoFiles(t *testing.T) {
	huge := make([]byte, kv.MaxValueBytes+1)
	for want, more := range map[string]func(*Builder){
		`ascending order: "a" after "key59"`:     func(b *Builder) { _ = b.Put([]byte("a"), nil) },
		`ascending order: "key59" after "key59"`: func(b *Builder) { _ = b.Delete([]byte("key59")) },
		"invalid key of 0":                       func(b *Builder) { _ = b.Put(nil, nil) },
		"invalid key of 65537":                   func(b *Builder) { _ = b.Delete(make([]byte, kv.MaxKeyBytes+1)) },
		"invalid value":                          func(b *Builder) { _ = b.Put([]byte("z"), huge) },
		"is finished":                            (*Builder).Abort,
	} {
		disk := vfs.NewMem()
		if paths, err := build(disk, more); err == nil || !strings.Contains(err.Error(), want) || paths != nil {
			t.Errorf("got %v, %v; want %q", paths, err, want)
		}
		checkNothingLeft(t, disk)
	}
}

func TestEveryFailedOperationIsReported(t *testing.T) {
	for n := int64(1); ; n++ {
		var seen atomic.Int64
		disk := vfs.NewMem()
		paths, err := build(vfs.NewFault(disk, func(op vfs.Op) error {
			if op.Kind.Writes() && seen.Add(1) == n {
				return syscall.ENOSPC
			}
			return nil
		}), func(*Builder) {})
		if seen.Load() >= n {
			if !errors.Is(err, kv.ErrDiskFull) {
				t.Fatalf("operation %d: %v", n, err)
			}
			checkNothingLeft(t, disk)
			continue
		}
		if err != nil || len(paths) < 3 {
			t.Fatalf("%d tables, %v", len(paths), err)
		}
		crashed := disk.Crash(nil, vfs.KeepNone)
		for _, path := range paths {
			want, _ := disk.ReadFile(path)
			if got, err := crashed.ReadFile(path); err != nil || string(got) != string(want) {
				t.Errorf("%s is not durable: %v", path, err)
			}
		}
		return
	}
}
