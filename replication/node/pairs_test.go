package node_test

import (
	"errors"
	"io"
	"math/rand/v2"
	"strings"
	"testing"

	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/replication/internal/standalone"
	. "kvd/replication/node"
	"kvd/replication/ring"
)

// An empty database gets the object layout, and older releases then refuse to open it. A database that
// has pairs keeps the plain layout. Users see the same data in both.
func TestStandaloneLayouts(t *testing.T) {
	for _, layout := range []string{"objects", "plain"} {
		disk := vfs.NewMem()
		db, err := lsm.Open("/db", lsm.Options{FS: disk})
		if err == nil && layout == "plain" {
			err = db.Put([]byte("a"), []byte("\x001"), lsm.Sync)
		}
		if err = errors.Join(err, InitStandalone(db), ClaimStandalone(db)); err != nil {
			t.Fatal(err)
		}
		pairs := standalone.Open(db, standalone.Options{})
		var b lsm.Batch
		b.Put([]byte("a"), []byte("\x001"))
		b.Put([]byte("\xff"), nil)
		b.Put([]byte("gone"), []byte("2"))
		b.Delete([]byte("gone"))
		if err := pairs.Apply(&b, lsm.Sync); err != nil {
			t.Fatal(err)
		}
		got := ""
		it := pairs.Iter(nil, nil)
		for it.Next() {
			got += string(it.Key()) + "=" + string(it.Value()) + " "
		}
		value, getErr := pairs.Get([]byte("value: "), []byte("a"))
		last, lastErr := pairs.Last()
		if err := errors.Join(it.Close(), getErr, lastErr); err != nil {
			t.Fatal(err)
		}
		if got != "a=\x001 \xff= " || string(value) != "value: \x001" || string(last) != "\xff" {
			t.Errorf("%s: %q, %q, the last is %q", layout, got, value, last)
		}
		isNew := strings.HasPrefix(readFile(t, disk, "/db/CURRENT"), "kvd-2 ")
		if isNew != (layout == "objects") || pairs.HasObjectLayout() != isNew {
			t.Errorf("%s: CURRENT says %q", layout, readFile(t, disk, "/db/CURRENT"))
		}

		// A salvage without a manifest loses the application ID.
		if err := errors.Join(db.Hooks().SetApplicationID(0), RecognizeObjects(db), ClaimStandalone(db)); err != nil {
			t.Fatal(err)
		}
		if standalone.Open(db, standalone.Options{}).HasObjectLayout() != (layout == "objects") {
			t.Errorf("%s: not recognized after its id was lost", layout)
		}
		if err := db.Close(); err != nil {
			t.Error(err)
		}
	}
}

func readFile(t *testing.T, disk *vfs.Mem, name string) string {
	t.Helper()
	f, err := disk.Open(name)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	size, err := f.Size()
	text := make([]byte, size)
	if err == nil {
		_, err = f.ReadAt(text, 0)
	}
	if err != nil && err != io.EOF {
		t.Fatal(err)
	}
	return string(text)
}

// A database that is being converted, or has just been, is recognized by its entries after it has lost
// its manifest. In the plain layout, users would see internal records and each pair twice.
func TestConversionSurvivesLostManifest(t *testing.T) {
	g := &converter{t: t, rng: rand.New(rand.NewPCG(3, 9)), disk: vfs.NewMem(), want: map[string]string{}}
	g.open()
	defer func() { _ = g.db.Close() }()
	for range 200 {
		g.write()
	}
	var b lsm.Batch
	b.Put([]byte("atomic/k"), []byte("v")) // has a version
	if err := g.node.Store().Apply(&b, lsm.Sync); err != nil {
		t.Fatal(err)
	}
	g.want["atomic/k"] = "v"
	if err := g.node.Store().StartConversion(t.Context(), "n1", nil); err != nil {
		t.Fatal(err)
	}
	if _, err := g.node.Store().ConvertPage(t.Context()); err != nil {
		t.Fatal(err)
	}
	forget := func() {
		t.Helper()
		if err := errors.Join(g.db.Hooks().SetApplicationID(0), RecognizeObjects(g.db)); err != nil {
			t.Fatal(err)
		}
	}
	if forget(); !standalone.Open(g.db, standalone.Options{}).HasObjectLayout() {
		t.Fatal("a database that is being converted was mistaken for the plain layout")
	}
	g.node = New(g.db, Options{})
	g.check()
	g.becomeMember()
	forget()
	if _, isMember := errors.AsType[*ring.OwnedError](CheckUnowned(g.db)); !isMember {
		t.Error("a converted database was mistaken for that of a standalone node")
	}
}
