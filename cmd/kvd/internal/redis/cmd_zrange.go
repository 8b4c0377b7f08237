package redis

import (
	"bytes"
	"cmp"
	"slices"

	"kvd/cmd/kvd/internal/collection"
	"kvd/cmd/kvd/internal/hashpages"
)

// Commands on a range of a sorted set; command.go explains the fields of the table. The rank of a
// member is its index in ascending order. The direction of a traversal is given as the side at
// which it starts, as for a list: from left it ascends, and from right it descends.
var rangeCommands = bufferedCommands([]command{
	{name: "zrange", arity: -4, keys: one, rule: canRead, on: zrange},
	{name: "zrevrange", arity: -4, keys: one, rule: canRead, on: byRank.list(right)},
	{name: "zrangebyscore", arity: -4, keys: one, rule: canRead, on: byScore.list(left)},
	{name: "zrevrangebyscore", arity: -4, keys: one, rule: canRead, on: byScore.list(right)},
	{name: "zrangebylex", arity: -4, keys: one, rule: canRead, on: byName.list(left)},
	{name: "zrevrangebylex", arity: -4, keys: one, rule: canRead, on: byName.list(right)},
	{name: "zcount", arity: 4, keys: one, rule: canRead, on: byScore.count},
	{name: "zlexcount", arity: 4, keys: one, rule: canRead, on: byName.count},
	{name: "zremrangebyrank", arity: 4, keys: one, flags: writes, rule: canUpdate,
		on: byRank.remove},
	{name: "zremrangebyscore", arity: 4, keys: one, flags: writes, rule: canUpdate,
		on: byScore.remove},
	{name: "zremrangebylex", arity: 4, keys: one, flags: writes, rule: canUpdate,
		on: byName.remove},
})

// rangeKind is what the limits of a range refer to.
type rangeKind uint8

const (
	byRank rangeKind = iota
	byScore
	byName
)

// limit is one end of a range of scores or names.
type limit struct {
	score       float64
	name        []byte
	infinity    int // -1 or +1 if the limit is below or above all names
	isExclusive bool
}

func (kind rangeKind) parseLimit(arg []byte) (l limit, err error) {
	rest, isExclusive := bytes.CutPrefix(arg, []byte("("))
	l.isExclusive = isExclusive
	switch {
	case kind == byScore:
		var ok bool
		l.score, ok = parseScoreLimit(rest)
		if !ok {
			err = replyError("ERR min or max is not a float")
		}
	case string(arg) == "-":
		l.infinity = -1
	case string(arg) == "+":
		l.infinity = +1
	case isExclusive || bytes.HasPrefix(arg, []byte("[")):
		l.name = arg[1:]
	default:
		err = replyError("ERR min or max not valid string range item")
	}

	return l, err
}

// isBelow reports whether a member is below a limit, or equals it if withEqual is set.
func (kind rangeKind) isBelow(m collection.Member, l *limit, withEqual bool) bool {
	order := cmp.Compare(m.Score, l.score)
	if kind == byName {
		order = cmp.Or(-l.infinity, bytes.Compare(m.Name, l.name))
	}
	return order < 0 || (order == 0 && withEqual)
}

// rangeFrom returns the members between two ranks, in the order of a traversal from one side.
func rangeFrom(z *hashpages.SortedSet, from, to int, start side) ([]collection.Member, error) {
	members, err := z.Range(from, to)
	if start == right {
		slices.Reverse(members)
	}
	return members, err
}

// find returns the sorted set at key, and the half-open range of ranks [from, to) that lies between
// the limits first and last. The limits are in the order of a traversal from the side start, so
// first is the higher one if start is right. The ranks always count from the left.
func (kind rangeKind) find(c *call, key, first, last []byte, start side) (z *hashpages.SortedSet,
	from, to int, err error) {
	if kind == byRank {
		firstRank, lastRank, err := parseInts(first, last)
		if err == nil {
			z, err = c.sortedSet(key)
		}
		if err != nil {
			return nil, 0, 0, err
		}
		from, to = indexRange(firstRank, lastRank, z.Len())
		if start == right {
			from, to = z.Len()-to, z.Len()-from
		}
		return z, from, to, err
	}

	if start == right {
		first, last = last, first
	}

	low, lowErr := kind.parseLimit(first)
	high, highErr := kind.parseLimit(last)
	if err = cmp.Or(lowErr, highErr); err == nil {
		z, err = c.sortedSet(key)
	}
	if err != nil {
		return nil, 0, 0, err
	}

	// Find both ends in one search: end 0 is the first member of the range, and end 1 the first
	// member after it. For each of the 2 ends, Search counts the members that precede it. Its
	// second argument says whether the comparison needs the names of the members.
	ends, err := z.Search(2, kind == byName, func(m collection.Member, end int) bool {
		if end == 0 {
			return kind.isBelow(m, &low, low.isExclusive)
		}
		return kind.isBelow(m, &high, !high.isExclusive)
	})

	if err != nil {
		return nil, 0, 0, err
	}
	return z, ends[0], max(ends[0], ends[1]), nil
}

func (kind rangeKind) count(c *call) error {
	_, from, to, err := kind.find(c, c.args[1], c.args[2], c.args[3], left)
	c.Int(int64(to - from))
	return err
}

func (kind rangeKind) remove(c *call) error {
	z, from, to, err := kind.find(c, c.args[1], c.args[2], c.args[3], left)
	if err != nil {
		return err
	}
	c.Int(int64(to - from))
	return z.Remove(from, to)
}

// rangeQuery is a command that returns or stores a range.
type rangeQuery struct {
	kind  rangeKind
	start side
	// isGeneric means that options select kind and start, instead of the name of the command.
	isGeneric, isStored bool

	withScores    bool
	offset, count int64 // a negative count means no limit
}

func (q *rangeQuery) parse(options [][]byte) (err error) {
	q.count = -1
	for i := 0; i < len(options) && err == nil; i++ {
		switch option := options[i]; {
		case is(option, "withscores") && !q.isStored:
			q.withScores = true
		case is(option, "limit") && i+2 < len(options):
			q.offset, q.count, err = parseInts(options[i+1], options[i+2])
			i += 2
		case is(option, "rev") && q.isGeneric && q.start == left:
			q.start = right
		case is(option, "byscore") && q.isGeneric && q.kind == byRank:
			q.kind = byScore
		case is(option, "bylex") && q.isGeneric && q.kind == byRank:
			q.kind = byName
		default:
			err = errSyntax
		}
	}

	switch {
	case err != nil: // an invalid option takes precedence
	case q.kind == byRank && q.count != -1:
		err = errSyntax + ", LIMIT is only supported in combination with either BYSCORE or BYLEX"
	case q.kind == byName && q.withScores:
		err = errSyntax + ", WITHSCORES not supported in combination with BYLEX"
	}
	return err
}

// members returns the result of the query whose key, limits and options are args.
func (q *rangeQuery) members(c *call, args [][]byte) ([]collection.Member, error) {
	if err := q.parse(args[3:]); err != nil {
		return nil, err
	}

	z, from, to, err := q.kind.find(c, args[0], args[1], args[2], q.start)
	if err != nil {
		return nil, err
	}

	switch {
	case q.kind == byRank:
		return rangeFrom(z, from, to, q.start)
	case q.offset < 0 || q.offset > int64(to-from):
		return nil, nil
	}

	n := to - from - int(q.offset)
	if q.count >= 0 {
		n = int(min(q.count, int64(n)))
	}

	if q.start == right {
		from = to - int(q.offset) - n
	} else {
		from += int(q.offset)
	}
	return rangeFrom(z, from, from+n, q.start)
}

func (q rangeQuery) reply(c *call) error {
	members, err := q.members(c, c.args[1:])
	c.memberArray(members, q.withScores)
	return err
}

// list returns a command such as ZRANGEBYSCORE.
func (kind rangeKind) list(start side) func(c *call) error {
	return rangeQuery{kind: kind, start: start}.reply
}

func zrange(c *call) error { return rangeQuery{isGeneric: true}.reply(c) }

func zrangeStore(c *call) error {
	q := rangeQuery{isGeneric: true, isStored: true}
	before := c.workBytes
	members, err := q.members(c, c.args[2:])
	if err == nil {
		// maxWorkBytes (collections.go) limits the data that a transaction decodes. A large sorted
		// set is stored as a small root and many pages (package hashpages). Opening it counts only
		// the root, so add the rest of the range.
		err = c.addWork(max(int64(collection.SortedSetBytes(members))-(c.workBytes-before), 0))
	}
	if err != nil {
		return err
	}
	return c.storeMembers(c.args[1], members)
}
