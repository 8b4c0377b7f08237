package metamorphic

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"time"

	"kvd/compaction"
	"kvd/lsm"
	"kvd/lsm/tier"
	"kvd/lsm/vfs"
)

// settings are the options of one Open. durability overrides that of every write, unless it is -1.
type settings struct {
	memtable, cache   int64
	block, filter     int
	base, table       uint64
	multiplier, level int
	scrub             int // milliseconds
	durability        int
	files             int // MaxOpenFiles
	tier              int // Tier.After in milliseconds; with 0, no SSTable becomes cold
	compression       lsm.Compression
	expiry            bool  // see engine.isExpiring
	separate          bool  // SeparateValues; ignored in a plan that uses tiering
	index             int64 // IndexBytes
}

const settingsFormat = "memtable=%d,cache=%d,block=%d,filter=%d,base=%d,table=%d," +
	"multiplier=%d,level0=%d,scrub=%d,durability=%d,files=%d,tier=%d,compression=%d,expiry=%t,separate=%t,index=%d"

func (s settings) String() string {
	return fmt.Sprintf(settingsFormat, s.memtable, s.cache, s.block, s.filter, s.base, s.table,
		s.multiplier, s.level, s.scrub, s.durability, s.files, s.tier, s.compression, s.expiry, s.separate,
		s.index)
}

func parseSettings(text string) (s settings, err error) {
	_, err = fmt.Sscanf(text, settingsFormat, &s.memtable, &s.cache, &s.block, &s.filter, &s.base,
		&s.table, &s.multiplier, &s.level, &s.scrub, &s.durability, &s.files, &s.tier, &s.compression, &s.expiry,
		&s.separate, &s.index)
	if err == nil && (s.durability < -1 || s.durability > int(lsm.NoSync)) {
		err = fmt.Errorf("no durability: %d", s.durability)
	}
	if err != nil {
		return s, fmt.Errorf("options %s: %w", text, err)
	}
	return s, nil
}

// noStub makes the stub files hold only keys, which is all that iterators use.
func noStub(dst, _, _ []byte) []byte { return dst }

func (s settings) options(fsys vfs.FS, store tier.Store) lsm.Options {
	tiering := lsm.Tier{Store: store, After: time.Duration(s.tier) * time.Millisecond, CacheBytes: 1, Stub: noStub}
	return lsm.Options{
		MaxOpenFiles:     s.files,
		Tier:             tiering,
		FS:               fsys,
		MemtableBytes:    s.memtable,
		CacheBytes:       s.cache,
		IndexBytes:       s.index,
		BlockBytes:       s.block,
		FilterBitsPerKey: s.filter,
		Compression:      s.compression,
		SeparateValues:   s.separate && store == nil,
		ScrubPeriod:      time.Duration(s.scrub) * time.Millisecond,
		Compaction: compaction.Config{
			BaseBytes: s.base, TableBytes: s.table, Multiplier: s.multiplier, LevelZeroTrigger: s.level,
		},
	}
}

// plan holds the settings for one replay. Successive calls of Open cycle through sets.
type plan struct {
	name string
	sets []settings
}

func (p plan) at(open int) settings { return p.sets[open%len(p.sets)] }

func (p plan) String() string {
	line := "options " + p.name
	for _, s := range p.sets {
		line += " " + s.String()
	}
	return line
}

// parsePlans reads the lines of a list that begin with "options".
func parsePlans(text string) ([]plan, error) {
	var plans []plan
	for line := range strings.Lines(text) {
		fields := strings.Fields(line)
		if len(fields) == 0 || fields[0] != "options" {
			continue
		}
		if len(fields) < 3 {
			return nil, fmt.Errorf("options want a name and settings: %s", line)
		}
		p := plan{name: fields[1]}
		for _, word := range fields[2:] {
			s, err := parseSettings(word)
			if err != nil {
				return nil, err
			}
			p.sets = append(p.sets, s)
		}
		plans = append(plans, p)
	}
	return plans, nil
}

// fixedPlans returns the plans that every seed runs under.
func fixedPlans() []plan {
	usual := settings{64 << 20, 64 << 20, 4096, 10, 256 << 20, 8 << 20, 10, 4, 0, -1, 0, 0,
		lsm.Snappy, false, false, 0}
	tiny := settings{1 << 10, -1, 1, -1, 256, 1, 2, 1, -1, int(lsm.NoSync), 8, 0, lsm.NoCompression, false, false, -1}
	deep := settings{1 << 10, 1, 64, 1, 256, 512, 2, 2, 0, int(lsm.Sync), -1, 0, lsm.Snappy, true, false, 256}
	flat := settings{4 << 10, 1 << 20, 64 << 10, 20, 1 << 40, 1 << 40, 10, 4, 20, int(lsm.Async), 1, 0,
		lsm.Zstd, false, false, 0}
	middle := settings{32 << 10, 16 << 10, 512, 10, 16 << 10, 4 << 10, 4, 2, 1, -1, 2, 0, lsm.Snappy, false, false, -1}
	heaped := settings{2 << 10, 64 << 10, 1 << 10, 10, 4 << 10, 16 << 10, 3, 30, -1, int(lsm.NoSync), 3, 1,
		lsm.ZstdBottom, true, false, -1}
	separated := settings{8 << 10, 16 << 10, 16, 10, 4 << 10, 2 << 10, 4, 2, 20, -1, 4, 0, lsm.Snappy, false, true, -1}
	return []plan{
		{"usual", []settings{usual}},
		{"tiny", []settings{tiny}},
		{"deep", []settings{deep}},
		{"flat", []settings{flat}},
		{"middle", []settings{middle}},
		{"heaped", []settings{heaped}},
		{"changing", []settings{usual, deep, flat, tiny, heaped, middle}},
		{"separated", []settings{separated}},
		{"toggling", []settings{separated, middle, separated, separated, flat}},
	}
}

// randomPlan returns a plan with random settings.
func randomPlan(r *rand.Rand, name string) plan {
	p := plan{name: name}
	for range 1 + r.IntN(4) {
		p.sets = append(p.sets, settings{
			memtable:    pick[int64](r, 1, 2<<10, 4<<10, 8<<10, 32<<10, 256<<10, 1<<20, 16<<20),
			cache:       pick[int64](r, -1, 1, 4<<10, 64<<10, 1<<20, 64<<20),
			block:       pick(r, 1, 64, 256, 1<<10, 4<<10, 16<<10, 64<<10),
			filter:      pick(r, -1, 1, 5, 10, 20),
			base:        pick[uint64](r, 1, 256, 1<<10, 8<<10, 64<<10, 1<<40),
			table:       pick[uint64](r, 1, 512, 4<<10, 64<<10, 1<<40),
			multiplier:  pick(r, 2, 3, 4, 10, 100),
			level:       pick(r, 1, 2, 4, 8),
			scrub:       pick(r, -1, 0, 1, 50),
			durability:  pick(r, -1, -1, int(lsm.Sync), int(lsm.Async), int(lsm.NoSync)),
			files:       pick(r, -1, 0, 1, 2, 5, 16),
			tier:        pick(r, 0, 0, 0, 0, 1, 10),
			compression: pick(r, lsm.Snappy, lsm.Snappy, lsm.NoCompression, lsm.Zstd, lsm.ZstdBottom),
			expiry:      pick(r, false, true),
			separate:    pick(r, false, true),
			index:       pick[int64](r, 0, -1, 2<<10),
		})
	}
	return p
}

func pick[T any](r *rand.Rand, values ...T) T { return values[r.IntN(len(values))] }
