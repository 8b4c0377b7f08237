package stats

import (
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"testing"
	"time"
)

// Three keys with a large share among many other keys are reported with approximately their shares.
// They disappear from the report when the requests stop.
func TestHotKeysAreReported(t *testing.T) {
	r, w, now := rand.New(rand.NewPCG(1, 2)), new(KeyWatch), time.Now()
	shares := []float64{0.3, 0.1, 0.05}
	const samples = 40000 // in two minutes
	for range samples {
		now = now.Add(2 * time.Minute / samples)
		key, x := fmt.Sprintf("other %d", r.IntN(1e6)), r.Float64()
		for i, share := range shares {
			if x -= share; x < 0 {
				key = fmt.Sprintf("hot %d", i)
				break
			}
		}
		w.Record([]byte(key), 100, true, now)
	}
	f := w.Report(now)
	if f == nil || len(f.Hot) != len(shares) || f.Large != nil {
		t.Fatalf("%+v", f)
	}
	for i, h := range f.Hot {
		perSecond := shares[i] * samples * sampleEvery / 120
		if h.Text != fmt.Sprintf("hot %d", i) || h.Share < shares[i]*0.85 || h.Share > shares[i]*1.05 ||
			h.PerSecond < perSecond*0.85 || h.PerSecond > perSecond*1.1 {
			t.Errorf("%+v, want a share of %v and %.0f a second", h, shares[i], perSecond)
		}
	}
	if f := w.Report(now.Add(2 * hotPeriod)); f != nil {
		t.Errorf("keys are still reported after the requests have stopped: %+v", f)
	}
}

// Random variation in a uniform load does not make a key hot.
func TestEvenLoadHasNoHotKeys(t *testing.T) {
	r, w, now := rand.New(rand.NewPCG(3, 4)), new(KeyWatch), time.Now()
	for range 20000 {
		w.Record(fmt.Appendf(nil, "%d", r.IntN(1000)), 100, true, now)
	}
	if f := w.Report(now); f != nil {
		t.Errorf("%+v", f)
	}
}

// The ten largest values are reported with their latest size, for one hour.
func TestLargeKeys(t *testing.T) {
	w, now := new(KeyWatch), time.Now()
	for i := range 20 {
		w.Record(fmt.Appendf(nil, "k%d", i), largeBytes+i, false, now)
	}
	w.Record([]byte("k19"), 5, true, now)                  // shrinks
	w.Record([]byte("k0"), 2*largeBytes, false, now)       // grows
	w.Record([]byte("\xff\x00"), 3*largeBytes, false, now) // not valid UTF-8
	f := w.Report(now)
	if f == nil || len(f.Large) != largeShown || f.Large[0].Bytes != 3*largeBytes ||
		string(f.Large[0].Key()) != "\xff\x00" || f.Large[0].Text != "" || f.Large[1].Text != "k0" ||
		f.Large[2].Text != "k18" {
		t.Errorf("%+v", f)
	}
	if f := w.Report(now.Add(largePeriod + time.Second)); f != nil {
		t.Errorf("keys are still reported after an hour: %+v", f)
	}
}

// BenchmarkKeyWatch measures the cost per request in the worst case, in which all keys differ.
func BenchmarkKeyWatch(b *testing.B) {
	w, key, i := new(KeyWatch), make([]byte, 16), uint64(0)
	b.ReportAllocs()
	for b.Loop() {
		i++
		binary.LittleEndian.PutUint64(key, i)
		w.Note(key, 100)
	}
}

// A transaction that reads and writes a key several times, or is retried, counts as one request.
func TestKeySetCountsKeyOnce(t *testing.T) {
	var w KeyWatch
	var set KeySet
	for turns := 1; turns <= 20; turns++ {
		for range 2 { // the first attempt is abandoned
			set.Reset()
			set.isSampled = true
			for range 6 {
				set.Add([]byte("n"), 1)
			}
		}
		w.NoteSet(&set)
		w.NoteSet(&set) // as for a pooled transaction that fails before it begins
		if got := w.current.total; got != turns {
			t.Fatalf("%d transactions are counted as %d", turns, got)
		}
	}
}
