package redis

import (
	"cmp"
	"math"
	"slices"

	"kvd/cmd/kvd/internal/collection"
	"kvd/cmd/kvd/internal/frontend"
)

// Commands on the members of a sorted set. Package collection encodes it.
var sortedSetCommands = collectionCommands([]command{
	{name: "zadd", arity: -4, keys: one, flags: writes, rule: canUpdate, on: zadd},
	{name: "zincrby", arity: 4, keys: one, flags: writes, rule: canUpdate, on: zadd},
	{name: "zrem", arity: -3, keys: one, flags: writes, rule: canUpdate, on: zrem},
	{name: "zpopmin", arity: -2, keys: one, flags: writes, rule: canUpdate, on: zpop(left)},
	{name: "zpopmax", arity: -2, keys: one, flags: writes, rule: canUpdate, on: zpop(right)},
	{name: "zcard", arity: 2, keys: one, rule: canRead, on: replyLength(frontend.SortedSetType)},
	{name: "zscore", arity: 3, keys: one, rule: canRead, on: zscore},
	{name: "zmscore", arity: -3, keys: one, rule: canRead, on: zscore},
	{name: "zrank", arity: -3, keys: one, rule: canRead, on: zrank(left)},
	{name: "zrevrank", arity: -3, keys: one, rule: canRead, on: zrank(right)},
	{name: "zrandmember", arity: -2, keys: one, rule: canRead, on: zrandMember},
	{name: "zscan", arity: -3, keys: one, rule: canRead, on: zscan},
})

// sortedSet is a decoded sorted set. A key that does not exist is an empty one. Its left side has
// the lowest scores.
type sortedSet struct {
	container
	collection.Index
}

func (c *call) sortedSet(arg []byte) (z sortedSet, err error) {
	if z.container, err = c.openContainer(arg, frontend.SortedSetType); err == nil {
		z.Members, err = elementsOf(&z.container, collection.DecodeSortedSet)
	}
	return z, err
}

// sortedSetFor is sortedSet for a command that looks up n names.
func (c *call) sortedSetFor(n int) (sortedSet, error) {
	z, err := c.sortedSet(c.args[1])
	if err == nil && n > collection.SearchedLookups {
		err = c.reserveFor(int64(z.len)*decodedBytes+int64(len(z.content)), 1)
	}
	return z, err
}

func (z *sortedSet) save() error { return z.store(collection.EncodeSortedSet(z.Members)) }

// remove deletes the members from one position to before another.
func (z *sortedSet) remove(from, to int) error {
	if from == to {
		return nil
	}
	z.Members = slices.Delete(z.Members, from, to)
	return z.save()
}

// storeMembers replaces the value of a key, and replies with the number of members.
func (c *call) storeMembers(arg []byte, members []collection.Member) error {
	c.Int(int64(len(members)))
	target := container{c: c, key: c.key(arg)}
	if len(members) == 0 && c.Has(target.key).Version == 0 {
		return nil
	}
	return target.store(collection.EncodeSortedSet(members))
}

// memberArray replies with members. RESP3 has an array for each name and its score.
func (c *call) memberArray(members []collection.Member, withScores bool) {
	if withScores && !c.V3 {
		c.Array(2 * len(members))
	} else {
		c.Array(len(members))
	}
	for _, m := range members {
		if withScores && c.V3 {
			c.Array(2)
		}
		if c.Bulk(m.Name); withScores {
			c.score(m.Score)
		}
	}
}

// addOptions are the options of ZADD.
type addOptions struct{ ifAbsent, ifPresent, ifGreater, ifLess, countsChanges, isIncrement bool }

// parseAdd returns the options and the members of ZADD or ZINCRBY.
func parseAdd(c *call) (o addOptions, members []collection.Member, err error) {
	o.isIncrement = c.name == "zincrby"
	args := c.args[2:]
	for len(args) > 0 && o.set(args[0]) {
		args = args[1:]
	}
	switch {
	case len(args) == 0 || len(args)%2 != 0:
		err = errSyntax
	case o.ifAbsent && o.ifPresent:
		err = replyError("ERR XX and NX options at the same time are not compatible")
	case o.ifAbsent && (o.ifGreater || o.ifLess) || o.ifGreater && o.ifLess:
		err = replyError("ERR GT, LT, and/or NX options at the same time are not compatible")
	case o.isIncrement && len(args) > 2:
		err = replyError("ERR INCR option supports a single increment-element pair")
	}
	members = make([]collection.Member, len(args)/2)
	for i := 0; i < len(members) && err == nil; i++ {
		members[i].Name = args[2*i+1]
		members[i].Score, err = parseScore(args[2*i])
	}
	return o, members, err
}

// set reports whether arg is an option, and records it.
func (o *addOptions) set(arg []byte) bool {
	switch {
	case is(arg, "nx"):
		o.ifAbsent = true
	case is(arg, "xx"):
		o.ifPresent = true
	case is(arg, "gt"):
		o.ifGreater = true
	case is(arg, "lt"):
		o.ifLess = true
	case is(arg, "ch"):
		o.countsChanges = true
	case is(arg, "incr"):
		o.isIncrement = true
	default:
		return false
	}
	return true
}

// zadd implements ZADD key [NX | XX] [GT | LT] [CH] [INCR] score member ..., and ZINCRBY.
func zadd(c *call) error {
	o, members, err := parseAdd(c)
	if err != nil {
		return err
	}
	if len(members) == 1 && !o.ifPresent && !o.isIncrement {
		if isDone, err := c.insertMember(members[0]); isDone || err != nil {
			return err
		}
	}
	z, err := c.sortedSetFor(len(members))
	if err != nil {
		return err
	}
	var added, updated int64
	var last *collection.Member // the last member that has met the conditions
	for i := range members {
		m := &members[i]
		at := z.Find(m.Name)
		switch {
		case at < 0 && o.ifPresent, at >= 0 && o.ifAbsent:
			continue
		case at < 0:
			z.Add(*m)
			added++
			last = m
			continue
		}
		old := &z.Members[at].Score
		if o.isIncrement {
			m.Score += *old
		}
		switch {
		case math.IsNaN(m.Score):
			return replyError("ERR resulting score is not a number (NaN)")
		case o.ifGreater && m.Score <= *old, o.ifLess && m.Score >= *old:
			continue
		case m.Score != *old:
			*old = m.Score
			updated++
		}
		last = m
	}
	switch {
	case o.isIncrement && last == nil:
		c.Null()
	case o.isIncrement:
		c.score(last.Score)
	case o.countsChanges:
		c.Int(added + updated)
	default:
		c.Int(added)
	}
	if added+updated == 0 {
		return nil
	}
	return z.save()
}

// insertMember is the short path of ZADD. It reports false, and does nothing, unless the sorted set
// exists and the member is new.
func (c *call) insertMember(m collection.Member) (isDone bool, err error) {
	s, err := c.openContainer(c.args[1], frontend.SortedSetType)
	if err = cmp.Or(err, c.addWork(int64(len(s.content)))); err != nil || s.len == 0 {
		return false, err
	}
	value, err := collection.Insert(s.content, m)
	if value == nil {
		return false, err
	}
	c.Int(1)
	return true, s.store(value, nil)
}

func zrem(c *call) error {
	z, err := c.sortedSetFor(len(c.args) - 2)
	if err != nil {
		return err
	}
	for _, name := range c.args[2:] {
		if at := z.Find(name); at >= 0 {
			z.Members[at].Score = math.NaN() // which no stored member has
		}
	}
	z.Members = slices.DeleteFunc(z.Members,
		func(m collection.Member) bool { return math.IsNaN(m.Score) })
	if c.Int(int64(z.len - len(z.Members))); len(z.Members) == z.len {
		return nil
	}
	return z.save()
}

func zpop(from side) func(c *call) error {
	return func(c *call) error {
		if len(c.args) > 3 {
			return errSyntax
		}
		limit, hasCount, err := c.popCount()
		if err != nil {
			return err
		}
		z, err := c.sortedSet(c.args[1])
		if err != nil {
			return err
		}
		n := int(min(limit, int64(z.len)))
		start := 0
		if from == right {
			start = z.len - n
			slices.Reverse(z.Members[start:])
		}
		if removed := z.Members[start:][:n]; hasCount || n == 0 {
			c.memberArray(removed, true)
		} else {
			c.Array(2)
			c.Bulk(removed[0].Name)
			c.score(removed[0].Score)
		}
		return z.remove(start, start+n)
	}
}

// zscore implements ZSCORE and ZMSCORE.
func zscore(c *call) error {
	z, err := c.sortedSetFor(len(c.args) - 2)
	if err != nil {
		return err
	}
	if c.name == "zmscore" {
		c.Array(len(c.args) - 2)
	}
	for _, name := range c.args[2:] {
		if at := z.Find(name); at >= 0 {
			c.score(z.Members[at].Score)
		} else {
			c.Null()
		}
	}
	return nil
}

// zrank implements ZRANK and ZREVRANK key member [WITHSCORE].
func zrank(from side) func(c *call) error {
	return func(c *call) error {
		withScore := len(c.args) > 3
		switch {
		case len(c.args) > 4:
			return wrongNumber(c.name)
		case withScore && !is(c.args[3], "withscore"):
			return errSyntax
		}
		z, err := c.sortedSet(c.args[1])
		if err != nil {
			return err
		}
		at := z.Find(c.args[2])
		rank := int64(at)
		if from == right {
			rank = int64(z.len - 1 - at)
		}
		switch {
		case at < 0 && withScore:
			c.NullArray()
		case at < 0:
			c.Null()
		case withScore:
			c.Array(2)
			c.Int(rank)
			c.score(z.Members[at].Score)
		default:
			c.Int(rank)
		}
		return nil
	}
}

// zrandMember implements ZRANDMEMBER key [count [WITHSCORES]].
func zrandMember(c *call) error {
	n, isDistinct, err := c.randomCount()
	withScores := len(c.args) == 4 && is(c.args[3], "withscores")
	switch {
	case err != nil:
		return err
	case len(c.args) > 3 && !withScores:
		return errSyntax
	}
	z, err := c.sortedSet(c.args[1])
	if err != nil {
		return err
	}
	if isDistinct || z.len == 0 {
		n = min(n, int64(z.len))
	}
	if err := c.reserveFor(n, decodedBytes); err != nil {
		return err
	}
	switch members := collection.Pick(z.Members, int(n), isDistinct); {
	case len(c.args) > 2:
		c.memberArray(members, withScores)
	case n == 0:
		c.Null()
	default:
		c.Bulk(members[0].Name)
	}
	return nil
}

// zscan returns all members at once, as Redis does for a small sorted set.
func zscan(c *call) error {
	o, err := parseScan(c.name, c.args[2], c.args[3:])
	if err != nil {
		return err
	}
	z, err := c.sortedSet(c.args[1])
	if err != nil {
		return err
	}
	found := slices.DeleteFunc(z.Members,
		func(m collection.Member) bool { return !o.matches(m.Name) })
	c.Array(2)
	c.Text("0")
	c.Array(2 * len(found))
	var text []byte
	for _, m := range found {
		text = appendScore(text[:0], m.Score)
		c.Bulk(m.Name)
		c.Bulk(text)
	}
	return nil
}
