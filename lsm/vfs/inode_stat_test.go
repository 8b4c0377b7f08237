package vfs_test

import (
	"io"
	"math/rand/v2"
	"os"
	"path/filepath"
	"testing"

	"kvd/lsm/vfs"
)

// A database uses the ID of its lock file to detect that it is a copy. The ID must survive renames, restarts and
// crashes, and a copy must have a different one.
func TestInodeDistinguishesCopies(t *testing.T) {
	for name, fsys := range map[string]vfs.FS{"memory": vfs.NewMem(), "system": vfs.OS} {
		t.Run(name, func(t *testing.T) {
			dir := t.TempDir()
			if err := fsys.MkdirAll(dir); err != nil {
				t.Fatal(err)
			}
			at := func(base string) string { return filepath.Join(dir, base) }
			write := func(base string) {
				f, err := fsys.Create(at(base))
				if err == nil {
					_, err = io.WriteString(io.NewOffsetWriter(f, 0), "the same text")
					_ = f.Close()
				}
				if err != nil {
					t.Fatal(err)
				}
			}
			stat := func(base string) vfs.Inode {
				in, err := vfs.StatInode(fsys, at(base))
				if err != nil {
					t.Fatal(err)
				}
				return in
			}
			write("a")
			a := stat("a")
			if a.ID == 0 {
				t.Skip("the file system does not know when files were made")
			}
			write("a") // changes the contents, not the ID
			write("b")
			if err := fsys.Link(at("a"), at("c")); err != nil {
				t.Fatal(err)
			}
			if err := fsys.Rename(at("a"), at("d")); err != nil {
				t.Fatal(err)
			}
			if b, c, d := stat("b"), stat("c"), stat("d"); b.ID == a.ID || b.Links != 1 ||
				c.ID != a.ID || d.ID != a.ID || c.Links != 2 {
				t.Errorf("a %v, its copy %v, its link %v, renamed %v", a, b, c, d)
			}
			if m, ok := fsys.(*vfs.Mem); ok {
				fsys = m.Crash(rand.New(rand.NewPCG(1, 2)), vfs.KeepAll)
				if d := stat("d"); d.ID != a.ID || d.Links != 2 {
					t.Errorf("after a crash %v, before %v", d, a)
				}
			}
			if _, err := vfs.StatInode(fsys, at("none")); !os.IsNotExist(err) {
				t.Errorf("of a file that is not there: %v", err)
			}
			if used, capacity, err := vfs.Usage(fsys, dir); err != nil || used <= 0 || capacity < 0 {
				t.Errorf("usage %d of %d, %v", used, capacity, err)
			}
		})
	}
}
