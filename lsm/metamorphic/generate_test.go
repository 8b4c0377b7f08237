package metamorphic

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"

	"kvd/lsm"
	"kvd/lsm/vfs"
)

// Handle names that lists use. Reusing a name closes its previous handle.
var (
	copies    = []string{"c0", "c1"}
	snapSlots = []string{"s0", "s1", "s2", "s3"}
	txnSlots  = []string{"t0", "t1", "t2"}
	iterSlots = []string{"i0", "i1", "i2", "i3", "i4", "i5"}
)

// generator generates a random list from a seed.
type generator struct {
	r            *rand.Rand
	keys         []string // in list syntax
	big          int      // one value in big is larger than most memtables
	useSnapshots bool     // the list uses snapshots and transactions

	later map[int][]op // remaining operations of transactions, by the turn after which they run
	turn  int          // number of calls of op
}

func generate(seed uint64, n int) []op {
	g := &generator{r: rand.New(rand.NewPCG(seed, 0))}
	g.big = pick(g.r, 50, 200, 1000)
	g.useSnapshots = g.r.IntN(3) > 0
	g.drawKeys(pick(g.r, 10, 60, 200, 500))
	var ops []op
	g.later = map[int][]op{}
	for ; len(ops) < n; g.turn++ {
		ops = append(append(ops, g.op()), g.later[g.turn]...)
	}
	return ops[:n]
}

// drawKeys fills the key pool with short keys, runs of 0x00 and 0xff, keys with long shared prefixes, keys that are
// prefixes of each other, and a few keys of the maximum length.
func (g *generator) drawKeys(n int) {
	have := map[string]bool{}
	for i := 0; len(g.keys) < n; i++ {
		var text string
		switch g.r.IntN(7) {
		case 0:
			text = keyText(fmt.Sprintf("k%03d", g.r.IntN(1000)))
		case 1:
			text = fmt.Sprintf(`"shared\x20prefix\x20"*%d+%q`, pick(g.r, 3, 6), fmt.Sprint(g.r.IntN(300)))
		case 2:
			text = fmt.Sprintf(`"\x00"*%d`, 1+g.r.IntN(30))
		case 3:
			text = fmt.Sprintf(`"\xff"*%d`, 1+g.r.IntN(30))
		case 4:
			text = fmt.Sprintf(`"\xff"*%d+%s`, 1+g.r.IntN(8), keyText(string([]byte{byte(g.r.Uint32())})))
		case 5:
			text = fmt.Sprintf(`"a"*%d`, 1+g.r.IntN(100))
		case 6:
			b := make([]byte, 1+g.r.IntN(4))
			for i := range b {
				b[i] = pick(g.r, byte(0), 1, 'a', 'z', 0x7f, 0x80, 0xfe, 0xff)
			}
			text = keyText(string(b))
		}
		if i%100 == 99 {
			text = fmt.Sprintf(`"%c"*%d`, 'l'+rune(g.r.IntN(5)), lsm.MaxKeyBytes-g.r.IntN(2))
		}
		if key := string(keyOf(text)); !have[key] {
			have[key] = true
			g.keys = append(g.keys, text)
		}
	}
}

func (g *generator) key() string { return g.keys[g.r.IntN(len(g.keys))] }

func (g *generator) value() string {
	v := value{fill: uint64(g.r.IntN(1 << 16))}
	switch n := g.r.IntN(100); {
	case n < 10:
	case n < 50:
		v.size = 1 + g.r.IntN(30)
	case n < 85:
		v.size = g.r.IntN(200)
	default:
		v.size = g.r.IntN(2000)
	}
	if g.r.IntN(g.big) == 0 {
		v.size = pick(g.r, 4<<10, 8<<10, 8<<10+1, 40<<10, 70<<10, 130<<10, 300<<10)
	}
	return v.String()
}

func (g *generator) durability() string { return pick(g.r, "sync", "async", "nosync", "nosync") }

func (g *generator) bound() string {
	if g.r.IntN(2) == 0 {
		return "-"
	}
	return g.key()
}

// writeTarget chooses the target of a write.
func (g *generator) writeTarget() string {
	if g.r.IntN(12) == 0 {
		return pick(g.r, copies...)
	}
	return "db"
}

func (g *generator) readTarget() string {
	switch n := g.r.IntN(10); {
	case n < 6:
		return "db"
	case n < 9:
		return pick(g.r, snapSlots...)
	}
	return pick(g.r, copies...)
}

func (g *generator) op() op {
	n := g.r.IntN(1000)
	for _, w := range []struct {
		weight int
		draw   func() op
	}{
		{28, g.transaction},
		{10, g.ingest},
		{6, func() op { return g.interrupt(g.ingest()) }},
		{4, func() op { return g.interrupt(g.batch("db")) }},
		{16, g.multiGet},
		{235, func() op { return op{"put", g.writeTarget(), g.key(), g.value(), g.durability()} }},
		{80, func() op { return op{"delete", g.writeTarget(), g.key(), g.durability()} }},
		{10, func() op {
			lo, hi := g.span()
			return op{"deleterange", g.writeTarget(), lo, hi, g.durability()}
		}},
		{10, func() op {
			n := strconv.Itoa(pick(g.r, 1, 10, 100, 300))
			return op{"take", g.writeTarget(), n, pick(g.r, "first", "last"), g.durability()}
		}},
		{76, func() op { return g.batch(g.writeTarget()) }},
		{92, func() op { return op{"get", g.readTarget(), g.key()} }},
		{60, func() op { return g.scan(g.readTarget(), g.bound(), g.bound()) }},
		{50, func() op { return g.iter(pick(g.r, iterSlots...), g.readTarget()) }},
		{165, func() op { return g.move(pick(g.r, iterSlots...)) }},
		{10, func() op { return op{"close", pick(g.r, iterSlots...)} }},
		{22, g.snapshot},
		{22, func() op { return op{"drop", pick(g.r, snapSlots...)} }},
		{25, func() op { return op{"flush"} }},
		{12, g.compact},
		{8, func() op { return append(op{"compacting"}, g.compact()[1:]...) }},
		{7, func() op {
			return op{"checkpoint", pick(g.r, copies...), pick(g.r, "readonly", "writable", "writable")}
		}},
		{4, func() op { return op{"leave", pick(g.r, copies...)} }},
		{9, func() op { return op{"reopen"} }},
		{3, func() op { return op{"readonly"} }},
		{16, g.crash},
		{12, func() op { return op{"metrics"} }},
		{4, func() op { return op{"scrub"} }},
		{4, g.invalidOp},
	} {
		if n -= w.weight; n < 0 {
			return w.draw()
		}
	}
	panic("the weights sum up to less than 1000")
}

func (g *generator) scan(target, lo, hi string) op {
	return g.maybeKeysOnly(op{"scan", target, lo, hi, pick(g.r, "forward", "reverse", "all")})
}

func (g *generator) iter(slot, target string) op {
	return g.maybeKeysOnly(op{"iter", slot, target, g.bound(), g.bound()})
}

func (g *generator) maybeKeysOnly(o op) op {
	if g.r.IntN(6) == 0 {
		return append(o, "keysonly")
	}
	return o
}

func (g *generator) multiGet() op {
	o := op{"multiget", g.readTarget()}
	for range pick(g.r, 0, 1, 3, 10, 40, 100) {
		o = append(o, g.key())
	}
	return o
}

// ingest generates an ingestion. Half of them stay within a narrow range, so that their tables can enter deep levels.
func (g *generator) ingest() op {
	o := op{"ingest", g.writeTarget(), strconv.Itoa(pick(g.r, 1, 2, 5, 10, 99))}
	keys := g.keys
	if lo, hi := g.span(); g.r.IntN(2) == 0 {
		keys = slices.DeleteFunc(slices.Clone(keys), func(k string) bool { return reversed(lo, k) || reversed(k, hi) })
	}
	add := func(n int) {
		for range n {
			if key := pick(g.r, keys...); g.r.IntN(4) == 0 {
				o = append(o, "delete", key)
			} else {
				o = append(o, "put", key, g.value())
			}
		}
	}
	add(pick(g.r, 0, 1, 2, 5, 10, 30))
	if g.r.IntN(2) == 0 {
		o = append(o, "overlay")
		add(pick(g.r, 0, 1, 5))
		if g.r.IntN(10) == 0 {
			o = append(o, "deleterange", "-", "-") // refused
		}
	}
	return o
}

// transaction returns the beginning of a transaction or an indexed batch, and schedules its other operations.
func (g *generator) transaction() op {
	name, kind := pick(g.r, txnSlots...), "indexed"
	if g.useSnapshots {
		kind = pick(g.r, "writable", "writable", "writable", "update", "update", "readonly", "view", "indexed")
	}
	turn, pace := g.turn, pick(g.r, 1, 3, 8)
	add := func(o op) {
		turn += g.r.IntN(pace)
		g.later[turn] = append(g.later[turn], o)
	}
	rounds := 1
	if kind == "update" || kind == "indexed" { // the handle may still be open after a commit
		rounds += g.r.IntN(2)
	}
	for range rounds {
		keys := []string{g.key(), g.key()}
		for range 1 + g.r.IntN(3) {
			g.txnStep(name, keys, add)
		}
		if g.r.IntN(5) > 0 {
			add(op{"put", name, pick(g.r, keys...), g.value(), "sync"})
		}
		if g.r.IntN(2) == 0 {
			add(g.interference(pick(g.r, keys...)))
			if g.r.IntN(2) == 0 { // validation must then find the write in an SSTable
				add(pick(g.r, op{"flush"}, op{"compact", "-", "-"}))
			}
		}
		add(pick(g.r, op{"discard", name}, op{"commit", name, "leak"}, op{"commit", name, "close"},
			op{"commit", name, "close"}, op{"commit", name, "close"}, op{"commit", name, "close"}))
	}
	return op{"begin", name, kind, g.durability()}
}

// txnStep adds a read or a write of a transaction, which often uses one of keys.
func (g *generator) txnStep(name string, keys []string, add func(op)) {
	switch key := pick(g.r, keys...); g.r.IntN(8) {
	case 0:
		add(g.batch(name))
	case 1:
		lo, hi := g.span()
		add(pick(g.r, op{"deleterange", name, lo, hi, "sync"}, op{"delete", name, key, "sync"}))
	case 2:
		lo, hi := g.span()
		add(g.scan(name, lo, hi))
	case 3, 4:
		slot := pick(g.r, iterSlots...)
		add(g.iter(slot, name))
		add(op{pick(g.r, "seekge", "seeklt"), slot, key})
		for range g.r.IntN(3) {
			add(g.move(slot))
		}
	default:
		add(op{"get", name, key})
	}
}

// interference generates a write to the database at or just before key.
func (g *generator) interference(key string) op {
	lo, hi := g.key(), key
	if reversed(lo, hi) {
		lo, hi = hi, lo
	}
	return pick(g.r,
		op{"put", "db", key, g.value(), g.durability()},
		op{"delete", "db", key, g.durability()},
		op{"deleterange", "db", lo, hi, g.durability()},
		op{"ingest", "db", "1", "put", key, g.value()},
		op{"ingest", "db", "1", "delete", key},
		op{"ingest", "db", "1", "overlay", "delete", key})
}

func (g *generator) batch(target string) op {
	o := op{"batch", target, g.durability()}
	n := pick(g.r, 0, 1, 2, 5, 10, 40)
	few := []string{g.key(), g.key(), g.key()}
	for range n {
		key := g.key()
		if g.r.IntN(3) == 0 {
			key = pick(g.r, few...) // repeat keys within the batch
		}
		switch g.r.IntN(16) {
		case 0:
			lo, hi := g.span()
			o = append(o, "deleterange", lo, hi)
		case 1, 2, 3, 4:
			o = append(o, "delete", key)
		default:
			o = append(o, "put", key, g.value())
		}
	}
	return o
}

func (g *generator) move(slot string) op {
	switch n := g.r.IntN(12); n {
	case 0, 1:
		return op{pick(g.r, "first", "last"), slot}
	case 2, 3, 4, 5:
		return op{pick(g.r, "seekge", "seeklt"), slot, g.key()}
	}
	return op{pick(g.r, "next", "prev"), slot, strconv.Itoa(1 + g.r.IntN(8))}
}

func (g *generator) compact() op {
	lo, hi := g.bound(), g.bound()
	if reversed(lo, hi) {
		lo, hi = hi, lo
	}
	return op{"compact", lo, hi}
}

// span chooses a range to delete. It usually covers a few keys, and rarely none or all.
func (g *generator) span() (lo, hi string) {
	lo, hi = g.key(), g.key()
	for range g.r.IntN(6) { // narrow the range
		if next := g.key(); !reversed(lo, next) && reversed(next, hi) {
			hi = next
		}
	}
	if reversed(lo, hi) {
		lo, hi = hi, lo
	}
	switch g.r.IntN(40) {
	case 0:
		return "-", hi
	case 1:
		return lo, "-"
	case 2:
		return "-", "-"
	}
	return lo, hi
}

func (g *generator) crash() op {
	mode := vfs.CrashModes[g.r.IntN(len(vfs.CrashModes))]
	o := op{"crash", mode.String(), strconv.Itoa(g.r.IntN(1 << 20)),
		pick(g.r, "sync", "flush", "none", "none")}
	if g.r.IntN(4) == 0 {
		o = append(o, "peek")
	}
	if g.r.IntN(4) == 0 {
		o = append(o, "again")
	}
	return o
}

// interrupt requests a power loss during next or soon after it, and schedules next.
func (g *generator) interrupt(next op) op {
	g.later[g.turn] = slices.Insert(g.later[g.turn], 0, next)
	mode := vfs.CrashModes[g.r.IntN(len(vfs.CrashModes))]
	return op{"interrupt", mode.String(), strconv.Itoa(1 + g.r.IntN(40))}
}

func (g *generator) snapshot() op {
	if !g.useSnapshots {
		return op{"compact", "-", "-"}
	}
	return op{"snapshot", pick(g.r, snapSlots...)}
}

// invalidOp generates an operation with an invalid key, value or range.
func (g *generator) invalidOp() op {
	long := fmt.Sprintf(`"x"*%d`, lsm.MaxKeyBytes+1)
	huge := value{size: lsm.MaxValueBytes + 1}.String()
	switch g.r.IntN(7) {
	case 0:
		return op{"put", g.writeTarget(), long, g.value(), "sync"}
	case 6:
		return op{"deleterange", g.writeTarget(), `"b"`, `"a"`, "sync"}
	case 1:
		return op{"put", g.writeTarget(), `""`, g.value(), "sync"}
	case 2:
		return op{"delete", g.writeTarget(), pick(g.r, `""`, long), "sync"}
	case 3:
		return op{"put", g.writeTarget(), g.key(), huge, "sync"}
	case 4:
		return op{"get", g.readTarget(), pick(g.r, `""`, long)}
	}
	return op{"batch", g.writeTarget(), "sync", "put", g.key(), g.value(), "put", `""`, g.value(),
		"delete", g.key()}
}
