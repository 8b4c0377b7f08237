package replication

import (
	"errors"
	"strings"
	"testing"

	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/replication/client"
	"kvd/replication/internal/replica"
	"kvd/replication/internal/standalone"
	"kvd/replication/ring"
	"kvd/replication/version"
)

func openOn(t *testing.T, disk vfs.FS, dir string) *lsm.DB {
	t.Helper()
	db, err := lsm.Open(dir, lsm.Options{FS: disk, MemtableBytes: 1 << 20})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = db.Close() }) // closed before where that counts
	return db
}

func putAll(t *testing.T, db *lsm.DB, pairs ...string) {
	t.Helper()
	var b lsm.Batch
	for i := 0; i < len(pairs); i += 2 {
		b.Put([]byte(pairs[i]), []byte(pairs[i+1]))
	}
	if err := db.Apply(&b, lsm.Sync); err != nil {
		t.Fatal(err)
	}
}

// A node by itself took two keys of its users for the marks of a cluster's node and did not start.
func TestKeysOfUsersAreNoMarks(t *testing.T) {
	marks := []string{"mid", "Mand", "mn", "Cyrl", "mp", "12345678Mand Latn, 2 replicas"}
	for name, pairs := range map[string][]string{
		"languages":             {"de", "Latn", "ja", "Jpan", "mid", "Mand", "mn", "Cyrl"},
		"nothing but two":       marks[:4],
		"all marks and more":    append([]string{"a", "1"}, marks...),
		"behind the marks":      append([]string{"zh", "Hani"}, marks...),
		"among the marks":       append([]string{"mkd", "Cyrl"}, marks...),
		"like a note of a node": append([]string{"mdma", "Latn"}, marks...),
		"where objects are":     append([]string{"de", "Latn"}, marks...),
		"long, where they are":  append([]string{"d\x00\x01key", "Latn"}, marks...),
		"where hints are":       append([]string{"hr", "Latn"}, marks...),
	} {
		disk := vfs.NewMem()
		db := openOn(t, disk, "d")
		putAll(t, db, pairs...)
		if err := CheckUnowned(db); err != nil {
			t.Errorf("%s, said by nobody: %v", name, err)
		}
		if err := ClaimAlone(db); err != nil {
			t.Errorf("%s: %v", name, err)
		}
		// The rest is removed: what the database says of itself holds.
		for i := 0; i < len(pairs); i += 2 {
			if pairs[i][0] != 'm' || pairs[i] == "mkd" {
				if err := db.Delete([]byte(pairs[i]), lsm.Sync); err != nil {
					t.Fatal(err)
				}
			}
		}
		if err := ClaimAlone(db); err != nil {
			t.Errorf("%s, of which the marks are left: %v", name, err)
		}
		var wrong *IdentityError
		_, err := NewCluster(db, ClusterOptions{Self: "Mand", Placement: mandPlacement(t)})
		if !errors.As(err, &wrong) {
			t.Errorf("%s, for the node that it names: %v", name, err)
		}
		if text, err := disk.ReadFile("d/CURRENT"); err != nil || string(text[:5]) != "kvd-2" {
			t.Errorf("%s: older versions would take it for the node's: %q, %v", name, text, err)
		}
	}
}

func mandPlacement(t *testing.T) *ring.Placement {
	t.Helper()
	p, err := ring.NewPlacement(1, []ring.Member{{ID: "Mand", Addr: "127.0.0.1:1", Weight: 1}}, 1)
	if err != nil {
		t.Fatal(err)
	}
	return p
}

// TestClusterDatabaseIsKnown: also one of a version that did not say so, a checkpoint and a
// salvage, and with a deleted object in it. An older version that ran in between forgets what it
// says.
func TestClusterDatabaseIsKnown(t *testing.T) {
	disk := vfs.NewMem()
	o := ClusterOptions{Self: "Mand", Placement: mandPlacement(t)}
	for _, says := range []bool{true, false} {
		for _, hasObject := range []bool{true, false} {
			dir := map[bool]string{true: "new", false: "old"}[says] + map[bool]string{true: "+"}[hasObject]
			db := openOn(t, disk, dir)
			if _, err := NewCluster(db, o); err != nil {
				t.Fatal(err)
			}
			if hasObject {
				object := version.Object{Clock: version.Clock{{Actor: 1, Seq: 1}}}
				putAll(t, db, string(replica.AppendDataKey(nil, 5, []byte("k"))), string(object.AppendTo(nil)),
					string(replica.TombstoneKey(5, []byte("k"))), "", string(replica.DroppedKey(6)), "epoch  7")
			}
			if !says {
				if err := db.SetApplicationID(0); err != nil {
					t.Fatal(err)
				}
			}
			err := errors.Join(db.Checkpoint(dir+"copy"), db.Close())
			if err != nil {
				t.Fatal(err)
			}
			if _, err := lsm.Salvage(t.Context(), disk, dir, dir+"saved", lsm.SalvageOptions{}); err != nil {
				t.Fatal(err)
			}
			for _, dir := range []string{dir, dir + "copy", dir + "saved"} {
				db := openOn(t, disk, dir)
				if e, ok := errors.AsType[*OwnedError](ClaimAlone(db)); !ok || e.Node != "Mand" {
					t.Errorf("%s for a node by itself: %v", dir, ClaimAlone(db))
				}
				if _, err := NewCluster(db, o); err != nil {
					t.Errorf("%s for its node: %v", dir, err)
				}
			}
		}
	}
}

// TestDatabaseChangesHands only while there is nothing in it.
func TestDatabaseChangesHands(t *testing.T) {
	db := openOn(t, vfs.NewMem(), "d")
	if err := ClaimAlone(db); err != nil {
		t.Fatal(err)
	}
	if _, err := NewCluster(db, ClusterOptions{Self: "Mand", Placement: mandPlacement(t)}); err != nil {
		t.Errorf("an empty one of a node by itself: %v", err)
	}
	if err := db.SetApplicationID(1); err != nil {
		t.Fatal(err)
	}
	if err := ClaimAlone(db); !errors.Is(err, standalone.ErrOtherProgram) {
		t.Errorf("that of another program: %v", err)
	}
}

// TestCheckpointOfMarksSaysSo: a key that came after the start counts.
func TestCheckpointOfMarksSaysSo(t *testing.T) {
	disk := vfs.NewMem()
	db := openOn(t, disk, "d")
	if err := ClaimAlone(db); err != nil {
		t.Fatal(err)
	}
	c := client.NewClient(&direct{node: NewNode(db, NodeOptions{})}, errLost)
	err := errors.Join(c.Put(t.Context(), replica.IdentityKey, []byte("Mand"), lsm.Sync),
		c.Checkpoint(t.Context(), "/copy"))
	if text, readErr := disk.ReadFile("/copy/CURRENT"); err != nil || readErr != nil || string(text[:5]) != "kvd-2" {
		t.Errorf("%v; CURRENT is %q, %v", err, text, readErr)
	}
}

// TestDamagedDatabaseKeepsItsOwner: one whose first block cannot be read was taken for an empty
// one.
func TestDamagedDatabaseKeepsItsOwner(t *testing.T) {
	disk := vfs.NewMem()
	db := openOn(t, disk, "d")
	if _, err := NewCluster(db, ClusterOptions{Self: "Mand", Placement: mandPlacement(t)}); err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(db.Flush(), db.Close()); err != nil {
		t.Fatal(err)
	}
	names, err := disk.List("d")
	if err != nil {
		t.Fatal(err)
	}
	for _, base := range names {
		if strings.HasSuffix(base, ".sst") {
			if err := disk.FlipByte("d/"+base, 0, 1); err != nil {
				t.Fatal(err)
			}
		}
	}
	db = openOn(t, disk, "d")
	if e, ok := errors.AsType[*OwnedError](ClaimAlone(db)); !ok || e.Node != "?" {
		t.Errorf("a node by itself may have it: %v", ClaimAlone(db))
	}
}
