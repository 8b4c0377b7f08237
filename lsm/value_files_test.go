package lsm

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/vfs"
	"kvd/sstable"
)

// separatedDB is a database with value files, and a model of its contents.
type separatedDB struct {
	*DB
	t      *testing.T
	o      Options
	want   map[string][]byte
	random *rand.ChaCha8
}

const separatedKeys, separatedBytes = 1500, 3000

// withSeparatedDB runs story on a database that was loaded in random order, and checks it afterward.
func withSeparatedDB(t *testing.T, story func(s *separatedDB)) {
	synctest.Test(t, func(t *testing.T) {
		s := &separatedDB{t: t, want: map[string][]byte{}, random: rand.NewChaCha8([32]byte{}),
			o: Options{FS: vfs.NewMem(), MemtableBytes: 256 << 10, CacheBytes: 1 << 20, SeparateValues: true}}
		s.DB = mustOpen(t, "data", s.o)
		defer func() { mustClose(t, s.DB) }()
		s.writeAll(separatedBytes)
		s.must(s.Flush())
		s.rest()
		story(s)
		s.verify()
	})
}

func separatedKey(i int) []byte { return fmt.Appendf(nil, "key%05d", i) }

func (s *separatedDB) must(err error) {
	s.t.Helper()
	if err != nil {
		s.t.Fatal(err)
	}
}

func (s *separatedDB) put(i, size int) {
	value := make([]byte, size)
	s.random.Read(value)
	s.want[string(separatedKey(i))] = value
	s.must(s.Put(separatedKey(i), value, NoSync))
}

func (s *separatedDB) delete(i int) {
	delete(s.want, string(separatedKey(i)))
	s.must(s.Delete(separatedKey(i), NoSync))
}

func (s *separatedDB) writeAll(size int) {
	for _, i := range rand.New(s.random).Perm(separatedKeys) {
		s.put(i, size)
	}
}

func (s *separatedDB) rest() { time.Sleep(time.Minute) }

func (s *separatedDB) reopen() {
	mustClose(s.t, s.DB)
	s.DB = mustOpen(s.t, "data", s.o)
}

func (s *separatedDB) expectValues(minimum, maximum int) {
	s.t.Helper()
	if n := int(s.Metrics().ValueFiles.Entries); n < minimum || n > maximum {
		s.t.Fatalf("the value files have %d values, want %d to %d", n, minimum, maximum)
	}
}

func (s *separatedDB) expectFormat(format string) {
	s.t.Helper()
	if current, err := datadir.ReadSmall(s.o.FS, "data/CURRENT"); !strings.HasPrefix(current, format+" ") {
		s.t.Fatalf("CURRENT is %q, %v; want %s", current, err, format)
	}
}

func (s *separatedDB) verify() {
	s.t.Helper()
	for i := range separatedKeys {
		want, exists := s.want[string(separatedKey(i))]
		if got, err := s.Get(separatedKey(i)); !bytes.Equal(got, want) || exists == (err == ErrNotFound) {
			s.t.Fatalf("Get of key %d returns %d bytes, %v", i, len(got), err)
		}
	}
	it := s.NewIter(IterOptions{})
	for _, moves := range [][2]func() bool{{it.First, it.Next}, {it.Last, it.Prev}} {
		matches := 0
		for ok := moves[0](); ok && bytes.Equal(it.Value(), s.want[string(it.Key())]); ok = moves[1]() {
			matches++
		}
		if it.Valid() || matches != len(s.want) {
			s.t.Errorf("the scan ends at %q after %d of %d pairs", it.Key(), matches, len(s.want))
		}
	}
	s.must(errors.Join(it.Close(), s.Check()))
}

func TestLoadWritesSeparatedValuesOnce(t *testing.T) {
	withSeparatedDB(t, func(s *separatedDB) {
		s.must(s.Compact(s.t.Context(), nil, nil))
		s.expectValues(separatedKeys, separatedKeys)
		if m := s.Metrics(); m.WriteAmplification() > 1.05 {
			s.t.Errorf("values were rewritten:\n%v", m)
		}
		size, err := s.EstimateSize(nil, separatedKey(separatedKeys/2))
		if share := float64(size.Local) / (separatedKeys * separatedBytes); err != nil || share < 0.45 || share > 0.55 {
			s.t.Errorf("half of the keys have %.2f of the size, %v", share, err)
		}
		s.reopen()
	})
}

func TestIdleDatabaseReclaimsSeparatedValues(t *testing.T) {
	const kept = separatedKeys / 4
	for name, remove := range map[string]func(s *separatedDB){
		"deletes": func(s *separatedDB) {
			for i := range separatedKeys {
				if i%4 != 0 {
					s.delete(i)
				}
			}
		},
		"small values": func(s *separatedDB) {
			for i := kept; i < separatedKeys; i++ {
				s.put(i, 10)
			}
		},
		"range deletion": func(s *separatedDB) {
			s.must(s.DeleteRange(separatedKey(kept), nil, NoSync))
			for i := kept; i < separatedKeys; i++ {
				delete(s.want, string(separatedKey(i)))
			}
		},
		"deletes before a restart": func(s *separatedDB) {
			for i := kept; i < separatedKeys; i++ {
				s.delete(i)
			}
			s.reopen()
		},
	} {
		t.Run(name, func(t *testing.T) {
			withSeparatedDB(t, func(s *separatedDB) {
				remove(s)
				s.rest()
				if n := s.cache.Lookups(); n > 0 { // requests would throttle the compactions
					s.t.Errorf("%d background lookups were counted as requests", n)
				}
				s.expectValues(kept, kept*4/3)
				s.must(s.Compact(s.t.Context(), nil, nil))
				s.expectValues(kept, kept)
			})
		})
	}
}

func TestSnapshotKeepsSeparatedValuesUntilItIsClosed(t *testing.T) {
	withSeparatedDB(t, func(s *separatedDB) {
		snapshot, old := s.NewSnapshot(), s.want
		s.want = map[string][]byte{}
		s.writeAll(separatedBytes)
		s.writeAll(separatedBytes)
		s.must(s.Compact(s.t.Context(), nil, nil))
		s.rest()
		s.expectValues(2*separatedKeys, 2*separatedKeys)
		for key, want := range old {
			if got, err := snapshot.Get([]byte(key)); !bytes.Equal(got, want) {
				s.t.Fatalf("the snapshot has lost %s: %v", key, err)
			}
		}
		s.must(snapshot.Close())
		s.rest()
		s.expectValues(separatedKeys, separatedKeys*4/3)
	})
}

func TestSmallValueFilesAreJoined(t *testing.T) {
	withSeparatedDB(t, func(s *separatedDB) {
		s.writeAll(10)
		for i := range 200 {
			s.put(i, separatedBytes)
			s.must(s.Flush())
		}
		s.rest()
		if m := s.Metrics(); m.ValueFiles.Tables > 32 {
			s.t.Errorf("too many value files:\n%v", m)
		}
	})
}

func TestRewritingAllValuesRestoresTheEarlierFormat(t *testing.T) {
	withSeparatedDB(t, func(s *separatedDB) {
		s.o.SeparateValues = false
		s.reopen()
		s.expectFormat("kvd-8")
		s.verify()
		s.writeAll(separatedBytes)
		s.must(s.Compact(s.t.Context(), nil, nil))
		s.reopen()
		s.expectFormat("kvd-1")
	})
}

func TestCompactConvertsValueFiles(t *testing.T) {
	withSeparatedDB(t, func(s *separatedDB) {
		for _, s.o.Compression = range []Compression{ZstdBottom, Snappy} {
			s.reopen()
			s.must(s.Compact(s.t.Context(), nil, nil))
			for _, file := range s.state.Load().version.tables[ValueLevel] {
				if file.meta.Zstd != (s.o.Compression == ZstdBottom) {
					s.t.Fatalf("%s was not converted to %v", file.name, s.o.Compression)
				}
			}
		}
	})
}

func TestCompactOfNarrowRangeLeavesValueFiles(t *testing.T) {
	withSeparatedDB(t, func(s *separatedDB) {
		for i := range 20 {
			s.delete(i)
		}
		s.must(s.Compact(s.t.Context(), nil, separatedKey(20)))
		s.expectValues(separatedKeys, separatedKeys)
	})
}

func TestLimitsOfLookupsApplyToSeparatedValues(t *testing.T) {
	withSeparatedDB(t, func(s *separatedDB) {
		value, done, err := s.Hooks().TryGetAtMost([]byte("x"), separatedKey(1), sstable.NoLimit)
		if string(value) != "x" || done || err != nil {
			s.t.Errorf("TryGetAtMost of an uncached value returns %d bytes, %v, %v", len(value), done, err)
		}
		_, err = s.Hooks().GetAtMost(nil, separatedKey(1), separatedBytes-1)
		if e, ok := err.(*LimitError); !ok || e.Bytes != separatedBytes {
			s.t.Errorf("GetAtMost returns %v", err)
		}
	})
}
