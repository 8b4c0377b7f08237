package node_test

import (
	"errors"
	"strings"
	"testing"

	"kvd/cmd/kvprove/testcluster"
	"kvd/cmd/kvprove/testnode"
	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/replication/client"
	"kvd/replication/cluster"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/standalone"
	. "kvd/replication/node"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// A standalone node must start even if user keys look like the metadata keys of a cluster node.
func TestUserKeysAreNotMistakenForClusterMetadata(t *testing.T) {
	metadata := []string{"mid", "Mand", "mn", "Cyrl", "mp", "12345678Mand Latn, 2 replicas"}
	for name, pairs := range map[string][]string{
		"languages":              {"de", "Latn", "ja", "Jpan", "mid", "Mand", "mn", "Cyrl"},
		"only two metadata keys": metadata[:4],
		"all metadata and more":  append([]string{"a", "1"}, metadata...),
		"after the metadata":     append([]string{"zh", "Hani"}, metadata...),
		"among the metadata":     append([]string{"mkd", "Cyrl"}, metadata...),
		"like other metadata":    append([]string{"mdma", "Latn"}, metadata...),
		"in the object range":    append([]string{"de", "Latn"}, metadata...),
		"like an object key":     append([]string{"d\x00\x01key", "Latn"}, metadata...),
		"in the hint range":      append([]string{"hr", "Latn"}, metadata...),
	} {
		disk := vfs.NewMem()
		db := testnode.OpenOn(t, disk, "d")
		testnode.PutAll(t, db, pairs...)
		if err := CheckUnowned(db); err != nil {
			t.Errorf("%s, without an application ID: %v", name, err)
		}
		if err := ClaimStandalone(db); err != nil {
			t.Errorf("%s: %v", name, err)
		}
		// With the other keys deleted, the application ID still decides.
		for i := 0; i < len(pairs); i += 2 {
			if pairs[i][0] != 'm' || pairs[i] == "mkd" {
				if err := db.Delete([]byte(pairs[i]), lsm.Sync); err != nil {
					t.Fatal(err)
				}
			}
		}
		if err := ClaimStandalone(db); err != nil {
			t.Errorf("%s, with only the metadata-like keys left: %v", name, err)
		}
		var wrong *ring.IdentityError
		_, err := cluster.New(db, cluster.Options{Self: "Mand", Placement: mandPlacement(t)})
		if !errors.As(err, &wrong) {
			t.Errorf("%s, for the node that it names: %v", name, err)
		}
		if text, err := disk.ReadFile("d/CURRENT"); err != nil || string(text[:5]) != "kvd-2" {
			t.Errorf("%s: older versions would treat it as a cluster node's database: %q, %v", name, text, err)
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

// The database of a cluster node is recognized, as are its checkpoint and its salvaged copy, with
// or without a deleted object. This includes a database without an application ID, which an older
// version does not write or preserve.
func TestClusterDatabaseIsRecognized(t *testing.T) {
	disk := vfs.NewMem()
	o := cluster.Options{Self: "Mand", Placement: mandPlacement(t)}
	for _, hasAppID := range []bool{true, false} {
		for _, hasObject := range []bool{true, false} {
			dir := map[bool]string{true: "new", false: "old"}[hasAppID] + map[bool]string{true: "+"}[hasObject]
			db := testnode.OpenOn(t, disk, dir)
			testcluster.On(t, db, o)
			if hasObject {
				object := version.Object{Clock: version.Clock{{Actor: 1, Seq: 1}}}
				testnode.PutAll(t, db, string(replica.AppendDataKey(nil, 5, []byte("k"))), string(object.AppendTo(nil)),
					string(replica.TombstoneKey(5, []byte("k"))), "", string(replica.DroppedKey(6)), "epoch  7")
			}
			if !hasAppID {
				if err := db.Hooks().SetApplicationID(0); err != nil {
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
				db := testnode.OpenOn(t, disk, dir)
				if e, ok := errors.AsType[*ring.OwnedError](ClaimStandalone(db)); !ok || e.Node != "Mand" {
					t.Errorf("opening %s as a standalone node: %v", dir, ClaimStandalone(db))
				}
				if _, err := cluster.New(db, o); err != nil {
					t.Errorf("%s for its node: %v", dir, err)
				}
			}
		}
	}
}

// A database can change its owner only while it is empty.
func TestEmptyDatabaseCanChangeOwner(t *testing.T) {
	db := testnode.OpenOn(t, vfs.NewMem(), "d")
	if err := ClaimStandalone(db); err != nil {
		t.Fatal(err)
	}
	if _, err := cluster.New(db, cluster.Options{Self: "Mand", Placement: mandPlacement(t)}); err != nil {
		t.Errorf("an empty standalone database: %v", err)
	}
	if err := db.Hooks().SetApplicationID(1); err != nil {
		t.Fatal(err)
	}
	if err := ClaimStandalone(db); !errors.Is(err, standalone.ErrOtherProgram) {
		t.Errorf("the database of another program: %v", err)
	}
}

// A checkpoint is marked as standalone if a metadata-like key was written after the node started.
func TestCheckpointWithMetadataLikeKeyIsMarkedStandalone(t *testing.T) {
	disk := vfs.NewMem()
	db := testnode.OpenOn(t, disk, "d")
	if err := ClaimStandalone(db); err != nil {
		t.Fatal(err)
	}
	c := client.NewClient(&testnode.Direct{Node: New(db, Options{})}, testnode.ErrLost)
	err := errors.Join(c.Put(t.Context(), replica.IdentityKey, []byte("Mand"), lsm.Sync),
		c.Checkpoint(t.Context(), "/copy"))
	if text, readErr := disk.ReadFile("/copy/CURRENT"); err != nil || readErr != nil || string(text[:5]) != "kvd-2" {
		t.Errorf("%v; CURRENT is %q, %v", err, text, readErr)
	}
}

// A database whose first block is corrupt must not be treated as empty.
func TestCorruptDatabaseKeepsItsOwner(t *testing.T) {
	disk := vfs.NewMem()
	db := testnode.OpenOn(t, disk, "d")
	testcluster.On(t, db, cluster.Options{Self: "Mand", Placement: mandPlacement(t)})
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
	db = testnode.OpenOn(t, disk, "d")
	if e, ok := errors.AsType[*ring.OwnedError](ClaimStandalone(db)); !ok || e.Node != "?" {
		t.Errorf("a standalone node can claim the database: %v", ClaimStandalone(db))
	}
}
