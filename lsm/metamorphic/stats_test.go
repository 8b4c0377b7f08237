package metamorphic

import "kvd/lsm"

// stats counts the work done by replays.
type stats struct {
	operations, recoveries, crashes, lost int64

	remote, reopens int64 // checks that found remote SSTables, and files reopened because of MaxOpenFiles

	valueRewrites int64 // compactions that wrote a value file
	inherited     int64 // calls of Open without SeparateValues that found value files

	levels map[string]int // by plan: a bit for each level that had tables
}

func (f *stats) add(g *stats) {
	f.operations += g.operations
	f.recoveries += g.recoveries
	f.crashes += g.crashes
	f.lost += g.lost
	f.remote += g.remote
	f.reopens += g.reopens
	f.valueRewrites += g.valueRewrites
	f.inherited += g.inherited
	if f.levels == nil {
		f.levels = map[string]int{}
	}
	for name, mask := range g.levels {
		f.levels[name] |= mask
	}
}

// observe is the Options.OnEvent of all databases of a replay.
func (e *engine) observe(event lsm.Event) {
	if event.Kind == lsm.EventCompaction && event.ToLevel == lsm.ValueLevel && event.BytesWritten > 0 {
		e.rewrites.Add(1)
	}
}
