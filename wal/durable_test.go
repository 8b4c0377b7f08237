package wal

import (
	"bytes"
	"errors"
	"math/rand/v2"
	"testing"
)

// durableFile makes only the range of a durable write durable. It declines some after writing a part.
type durableFile struct {
	fakeFile
	rng  *rand.Rand
	done int
	err  error // of the next durable write
}

func (f *durableFile) TryWriteDurably(p []byte, off int64) (bool, error) {
	if f.err != nil {
		return true, f.err
	}
	if f.rng.IntN(5) == 0 {
		f.data = overlay(f.data, p[:len(p)/2], off)
		return false, nil
	}
	f.done++
	f.data, f.synced = overlay(f.data, p, off), overlay(f.synced, p, off)
	return true, nil
}

func TestSyncWithDurableWritesCoversAllEarlierWrites(t *testing.T) {
	for seed := range uint64(30) {
		rng := rand.New(rand.NewPCG(seed, 1))
		var files []*durableFile
		next := func() (File, Header) {
			f := &durableFile{rng: rng}
			h := Header{Segment: uint64(len(files) + 1), Nonce: seed, PrewriteBytes: 16 << 10}
			h.Prewritten = int64(rng.IntN(2)) * 32 << 10
			_, _ = f.WriteAt(bytes.Repeat([]byte{1}, HeaderBytes), 0) // its creator has not synced it
			files = append(files, f)
			return f, h
		}
		f, h := next()
		w, done := NewWriter(f, h, 0), 0
		for step := range 100 {
			pos := w.Append(bytes.Repeat([]byte{byte(step + 1)}, 1+rng.IntN(2000)))
			switch n := rng.IntN(20); {
			case n == 0:
				w.Rotate(next())
			case n < 5:
				if err := w.Write(pos); err != nil {
					t.Fatal(err)
				}
			case n < 17:
				if err := w.Sync(pos); err != nil {
					t.Fatal(err)
				}
				for i, f := range files {
					if !bytes.Equal(f.data, f.synced) {
						t.Fatalf("seed %d, step %d: segment %d is not durable after Sync", seed, step, i+1)
					}
				}
			}
		}
		for _, f := range files {
			done += f.done
		}
		if done == 0 {
			t.Errorf("seed %d: no durable write was used", seed)
		}
	}
}

func TestFailedDurableWriteIsFinal(t *testing.T) {
	f := &durableFile{err: errors.New("injected")}
	w := NewWriter(f, Header{Segment: 1}, 0)
	first := w.Append([]byte("first"))
	if err := w.Sync(first); err != nil {
		t.Fatal(err)
	}
	for range 2 {
		if err := w.Sync(w.Append([]byte("later"))); err == nil || w.Durable() != first {
			t.Fatalf("Sync returns %v, and the log is durable up to %d, want an error and %d", err, w.Durable(), first)
		}
		f.err = nil
	}
}
