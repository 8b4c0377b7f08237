package disk

import "testing"

// The figures are those of the comment of package lsm.
func TestReserveFollowsTheVolume(t *testing.T) {
	for _, c := range []struct{ capacity, memtable, reserve int64 }{
		{16 << 20, 256 << 10, 2 << 20},
		{400 << 20, 6400 << 10, 46 << 20},
		{10 << 30, 64 << 20, 834 << 20},
		{100 << 30, 64 << 20, 1618 << 20},
		{1 << 40, 64 << 20, 5314 << 20},
	} {
		config := Config{MemtableBytes: 64 << 20, PrewriteBytes: min(c.capacity/256, 1<<20)}
		p := config.plan(Usage{Capacity: c.capacity, Free: c.capacity / 2, Tables: c.capacity / 2})
		if p.MemtableBytes != c.memtable || (p.Reserve+1<<19)>>20 != c.reserve>>20 {
			t.Errorf("%d MiB: memtables of %d KiB and a reserve of %d KiB", c.capacity>>20, p.MemtableBytes>>10,
				p.Reserve>>10)
		}
	}
}

func TestCompactionsDoNotRejectWritesUntilFlushesAreAtRisk(t *testing.T) {
	config := Config{MemtableBytes: 64 << 20, PrewriteBytes: 1 << 20}
	u := Usage{Capacity: 400 << 20, Free: 150 << 20, Tables: 250 << 20}
	idle := config.plan(u)
	u.Free, u.Outputs = u.Free-idle.CompactionSpace, idle.CompactionSpace
	// A memtable takes its space twice, in the WAL and in an SSTable, until its flush has ended.
	if p := config.plan(u); p.Available <= 2*p.MemtableBytes || p.Available > 3*p.MemtableBytes {
		t.Errorf("%d bytes are available beside the largest compaction", p.Available)
	}
}

func TestConfiguredReserveCoversDeletes(t *testing.T) {
	u := Usage{Capacity: 100 << 30, Free: 1 << 30, Tables: 99 << 30, LargestTable: 64 << 20}
	for _, c := range []struct{ configured, memtable, reserve int64 }{
		{1, 1 << 20, 69 << 20},
		{128 << 20, 16 << 20, 128 << 20},
		{10 << 30, 64 << 20, 10 << 30},
	} {
		p := Config{MemtableBytes: 64 << 20, PrewriteBytes: 1 << 20, ReserveBytes: c.configured}.plan(u)
		if p.MemtableBytes != c.memtable || p.Reserve>>20 != c.reserve>>20 {
			t.Errorf("%d bytes: memtables of %d bytes and a reserve of %d", c.configured, p.MemtableBytes, p.Reserve)
		}
	}
}

func TestDefaultBaseLevelFollowsTheMemtables(t *testing.T) {
	for _, x := range []struct{ memtable, explicit, want uint64 }{
		{1, 0, 32}, {20, 0, 80}, {64, 0, 256}, {1024, 0, 256}, {20, 256, 256},
	} {
		c := Config{MemtableBytes: int64(x.memtable << 20)}
		c.Compaction.BaseBytes = x.explicit << 20
		for _, u := range []Usage{{}, {Capacity: 1 << 40, Free: 1 << 40}} {
			if got := c.plan(u).Compaction.BaseBytes >> 20; got != x.want {
				t.Errorf("%+v, capacity %d: %d MiB", x, u.Capacity, got)
			}
		}
	}
}
