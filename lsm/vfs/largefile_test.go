package vfs

import (
	"path/filepath"
	"testing"
)

// The file is sparse. On 32-bit platforms, each of these system calls needs its 64-bit variant.
func TestOffsetsBeyond32Bits(t *testing.T) {
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	dir := t.TempDir()
	opened, closer, err := OpenDir(OS, dir)
	check(err)
	defer closer.Close()
	for name, fsys := range map[string]FS{filepath.Join(dir, "a"): OS, filepath.Join(dir, "b"): opened} {
		f, err := fsys.Create(name)
		check(err)
		defer f.Close()
		offsets := []int64{0, 1<<31 - 2, 1<<32 - 2, 5 << 30}
		for i, off := range offsets {
			_, err := f.WriteAt([]byte{1, 2, 3, byte(i)}, off)
			check(err)
			StartWriting(f, off, 4)
		}
		const size = 6 << 30
		check(f.Truncate(size))
		check(f.Sync())
		if got, err := fsys.Size(name); got != size || err != nil {
			t.Errorf("FS.Size returned %d, %v", got, err)
		}
		for _, open := range []func(FS, string) (File, error){FS.Open, FS.OpenReadWrite, OpenMedium} {
			r, err := open(fsys, name)
			check(err)
			defer r.Close()
			if got, err := r.Size(); got != size || err != nil {
				t.Errorf("File.Size returned %d, %v", got, err)
			}
			for i, off := range offsets {
				var got [4]byte
				if _, err := r.ReadAt(got[:], off); err != nil || got != [4]byte{1, 2, 3, byte(i)} {
					t.Errorf("read %v at offset %d: %v", got, off, err)
				}
			}
		}
	}
}
