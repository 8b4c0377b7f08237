package main

import (
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/bloom"
	"github.com/cockroachdb/pebble/v2/vfs"

	"kvd/bench/steady"
)

type pebbleEngine struct{ *pebble.DB }

type quietLogger struct{ pebble.Logger }

func (quietLogger) Infof(string, ...any) {}

// openPebble uses the sizes of memtables, levels and SSTables that kvd has in a large tree.
func openPebble(scale int) (pebbleEngine, error) {
	s := int64(scale)
	o := &pebble.Options{FS: vfs.NewMem(), Logger: quietLogger{pebble.DefaultLogger},
		FormatMajorVersion: pebble.FormatNewest, MaxOpenFiles: 5000,
		MemTableSize: uint64(64 << 20 / s), LBaseMaxBytes: 256 << 20 / s}
	for i := range o.Levels {
		o.Levels[i].FilterPolicy = bloom.FilterPolicy(10)
		o.TargetFileSizes[i] = 32 << 20 << min(i/2, 1) / s
	}
	db, err := pebble.Open("data", o)
	return pebbleEngine{db}, err
}

func (p pebbleEngine) Put(key, value []byte, _ time.Duration) error {
	return p.Set(key, value, pebble.NoSync)
}

func (p pebbleEngine) Delete(key []byte) error { return p.DB.Delete(key, pebble.NoSync) }

func (p pebbleEngine) DeleteRange(lower, upper []byte) error {
	return p.DB.DeleteRange(lower, upper, pebble.NoSync)
}

func (p pebbleEngine) Get(key []byte) error {
	_, value, err := p.DB.Get(key)
	if err != nil {
		return err
	}
	return value.Close()
}

func (p pebbleEngine) SeekGE(key []byte) error {
	it, err := p.NewIter(nil)
	if err != nil {
		return err
	}
	it.SeekGE(key)
	return it.Close()
}

func (p pebbleEngine) Stats() steady.Stats {
	m := p.Metrics()
	s := steady.Stats{IsBusy: m.Compact.NumInProgress+m.Flush.NumInProgress > 0,
		Runs: float64(m.ReadAmp())}
	for _, l := range m.Levels {
		s.Written += float64(l.TableBytesFlushed + l.TableBytesCompacted)
		s.Stored += float64(l.TablesSize)
	}
	return s
}
