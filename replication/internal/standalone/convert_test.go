package standalone

import (
	"maps"
	"strings"
	"testing"

	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/replication/ring"
)

func TestAbortedConversionKeepsSettings(t *testing.T) {
	db, s := openChunkStore(t, vfs.NewMem())
	defer db.Close()
	want := ring.Settings{ring.FeedSetting("b"): "1h"}
	must(t, s.Configure(t.Context(), ring.Change{Do: ring.Configure, Settings: want}, false))
	must(t, s.StartConversion(t.Context(), "n1", nil))
	must(t, s.AbortConversion(nil))
	_, err := s.Convert(t.Context())
	if got := Open(db, Options{}).Settings(); err != nil || !maps.Equal(got, want) {
		t.Errorf("the stored settings are %v, %v", got, err)
	}
}

func TestConversionFindsCollections(t *testing.T) {
	root := "\x00kvd\x00z" + strings.Repeat("\xff", 10) + strings.Repeat("\x01", 72)
	for key, want := range map[string]uint64{"atomic/list": ring.Caches, "other/list": 0, "atomic/z": ring.LRUCaches} {
		db, s := openChunkStore(t, vfs.NewMem())
		var b lsm.Batch
		b.Put([]byte("atomic/hash"), []byte("\x00kvd\x00h\x01f\x01v"))
		b.Put([]byte(key), []byte("\x00kvd\x00l\x01\x01e"))
		if want == ring.LRUCaches {
			b.Put([]byte("atomic/paged"), []byte(root))
		}
		must(t, s.Apply(&b, lsm.NoSync))
		must(t, s.StartConversion(t.Context(), "n1", nil))
		_, err := s.Convert(t.Context())
		must(t, err)
		for name, s := range map[string]*Store{"without a restart": s, "after a restart": Open(db, Options{})} {
			if got, err := s.CollectionLevel(); got != want || err != nil {
				t.Errorf("%s, %s: %v, %v", key, name, got, err)
			}
		}
		must(t, db.Close())
	}
}
