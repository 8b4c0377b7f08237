package lsm

import (
	"errors"
	"strings"
	"testing"

	"kvd/lsm/vfs"
)

// The application ID is preserved by reopening, checkpoints and salvage. After a power loss it has
// either the old or the new value.
func TestApplicationID(t *testing.T) {
	const before, after = ApplicationID(7), ApplicationID(8) | ApplicationOnly
	mem := vfs.NewMem()
	idOf := func(disk vfs.FS, dir string) ApplicationID {
		db := mustOpen(t, dir, tinyOptions(disk))
		defer mustClose(t, db)
		if _, err := db.Get([]byte("k")); err != nil {
			t.Errorf("%s: %v", dir, err)
		}
		return db.Hooks().ApplicationID()
	}
	setting := false
	seen := map[ApplicationID]int{}
	fsys := vfs.NewFault(mem, func(o vfs.Op) error {
		if setting && o.Kind.Writes() {
			seen[idOf(mem.Crash(nil, vfs.KeepNone), "d")]++
			seen[idOf(mem.Crash(nil, vfs.KeepAll), "d")]++
		}
		return nil
	})
	db := mustOpen(t, "d", tinyOptions(fsys))
	check(t, db.Put([]byte("k"), []byte("v"), Sync), db.Hooks().SetApplicationID(before))
	if id := idOf(mem.Crash(nil, vfs.KeepNone), "d"); id != before {
		t.Errorf("it is %x", id)
	}
	setting = true
	check(t, db.Hooks().SetApplicationID(after))
	setting = false
	if len(seen) != 2 || seen[before] == 0 || seen[after] == 0 {
		t.Errorf("while it changed it was %v", seen)
	}
	if r, err := db.Scrub(t.Context()); err != nil || r.Found > 0 {
		t.Errorf("%+v, %v", r, err)
	}
	check(t, db.Checkpoint("copy"))
	mustClose(t, db)
	_, err := Salvage(t.Context(), mem, "d", "saved", SalvageOptions{New: tinyOptions(nil)})
	check(t, err)
	for _, dir := range []string{"d", "copy", "saved"} {
		if id := idOf(mem, dir); id != after {
			t.Errorf("%s has %x", dir, id)
		}
		if text, err := mem.ReadFile(dir + "/CURRENT"); !strings.HasPrefix(string(text), "kvd-2 ") {
			t.Errorf("an older version would open %s: %q, %v", dir, text, err)
		}
	}
	o := tinyOptions(mem)
	o.ReadOnly = true
	db = mustOpen(t, "d", o)
	if err := db.Hooks().SetApplicationID(before); !errors.Is(err, ErrReadOnly) || db.Hooks().ApplicationID() != after {
		t.Errorf("read only: %v; it is %x", err, db.Hooks().ApplicationID())
	}
	mustClose(t, db)
}
