package redis

import (
	"math"
	"slices"
	"strconv"

	"kvd/cmd/kvd/internal/collection"
	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/hashpages"
)

// This file has the commands on the members of a sorted set, which package hashpages stores. A
// score of NaN stands for an absent member, both in the results of lookups and in a
// collection.Change. A command may write its reply before it applies its changes, because an error
// replaces the reply; see collectionCommands. command.go explains the fields of the table.
var sortedSetCommands = bufferedCommands([]command{
	{name: "zadd", arity: -4, keys: one, flags: writes, rule: canUpdate, on: zadd},
	{name: "zincrby", arity: 4, keys: one, flags: writes, rule: canUpdate, on: zadd},
	{name: "zrem", arity: -3, keys: one, flags: writes, rule: canUpdate, on: zrem},
	{name: "zpopmin", arity: -2, keys: one, flags: writes | returning, rule: canUpdate,
		on: zpop(left)},
	{name: "zpopmax", arity: -2, keys: one, flags: writes | returning, rule: canUpdate,
		on: zpop(right)},
	{name: "zcard", arity: 2, keys: one, rule: canRead, on: replyLength(frontend.SortedSetType)},
	{name: "zscore", arity: 3, keys: one, rule: canRead, on: zscore},
	{name: "zmscore", arity: -3, keys: one, rule: canRead, on: zscore},
	{name: "zrank", arity: -3, keys: one, rule: canRead, on: zrank(left)},
	{name: "zrevrank", arity: -3, keys: one, rule: canRead, on: zrank(right)},
	{name: "zrandmember", arity: -2, keys: one, rule: canRead, on: zrandMember},
	{name: "zscan", arity: -3, keys: one, rule: canRead, on: zscan},
})

// sortedSet returns the sorted set at a key. A key that does not exist is an empty one. Its left
// side has the lowest scores.
func (c *call) sortedSet(arg []byte) (*hashpages.SortedSet, error) {
	z, err := openDecoded(c, arg, frontend.SortedSetType, decodeSortedSet)
	if err != nil {
		return nil, err
	}
	return z, z.Err()
}

func decodeSortedSet(s container) (*hashpages.SortedSet, error) {
	return hashpages.OpenSorted(&s.c.Metered, s.key, s.value)
}

// allMembers returns the members of a sorted set in order.
func allMembers(s container) ([]collection.Member, error) {
	z, err := decodeSortedSet(s)
	if err == nil {
		err = s.c.addWork(hashpages.StoredBytes(s.value))
	}
	if err != nil {
		return nil, err
	}
	return z.Range(0, z.Len())
}

// scoresOf returns the command's sorted set and the scores of names, with NaN for those it lacks.
func (c *call) scoresOf(names [][]byte) (z *hashpages.SortedSet, scores []float64, err error) {
	if z, err = c.sortedSet(c.args[1]); err == nil {
		scores, err = z.Scores(names)
	}
	return z, scores, err
}

// changeSet combines the changes of a command that names a member several times.
type changeSet struct {
	all    []collection.Change
	places map[string]int // for each name, its index in all
}

// score returns the score of a member after the changes so far.
func (s *changeSet) score(name []byte, stored float64) float64 {
	if at, ok := s.places[string(name)]; ok {
		return s.all[at].New
	}
	return stored
}

func (s *changeSet) add(change collection.Change) {
	if at, ok := s.places[string(change.Name)]; ok {
		s.all[at].New = change.New
		return
	}
	s.places[string(change.Name)] = len(s.all)
	s.all = append(s.all, change)
}

// storeMembers replaces the value of a key, and replies with the number of members.
func (c *call) storeMembers(arg []byte, members []collection.Member) error {
	c.Int(int64(len(members)))
	key := c.key(arg)
	if len(members) == 0 && c.Has(key).Version == 0 { // version 0: the key does not exist
		return nil
	}
	return hashpages.CreateSorted(&c.Metered, key, members, frontend.Expiry{})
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
		c.Bulk(m.Name)
		if withScores {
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

	comparesScores := o.ifGreater || o.ifLess
	switch {
	case len(args) == 0 || len(args)%2 != 0:
		err = errSyntax
	case o.ifAbsent && o.ifPresent:
		err = replyError("ERR XX and NX options at the same time are not compatible")
	case o.ifAbsent && comparesScores, o.ifGreater && o.ifLess:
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

	z, stored, err := c.scoresOf(collection.NamesOf(members))
	if err != nil {
		return err
	}

	changes := changeSet{places: map[string]int{}}
	var added, updated int64
	var last *collection.Member // the last member that has met the conditions
	for i := range members {
		m := &members[i]
		old := changes.score(m.Name, stored[i])
		switch isNew := math.IsNaN(old); {
		case isNew && o.ifPresent, !isNew && o.ifAbsent:
			continue
		case isNew:
			changes.add(collection.Change{Name: m.Name, Old: old, New: m.Score})
			added++
			last = m
			continue
		}

		if o.isIncrement {
			m.Score += old
		}

		switch {
		case math.IsNaN(m.Score):
			return replyError("ERR resulting score is not a number (NaN)")
		case o.ifGreater && m.Score <= old, o.ifLess && m.Score >= old:
			continue
		case m.Score != old:
			changes.add(collection.Change{Name: m.Name, Old: old, New: m.Score})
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
	return z.Apply(changes.all)
}

func zrem(c *call) error {
	z, stored, err := c.scoresOf(c.args[2:])
	if err != nil {
		return err
	}
	changes := changeSet{places: map[string]int{}}
	for i, name := range c.args[2:] {
		if !math.IsNaN(stored[i]) {
			changes.add(collection.Change{Name: name, Old: stored[i], New: math.NaN()})
		}
	}
	c.Int(int64(len(changes.all)))
	return z.Apply(changes.all)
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

		n := int(min(limit, int64(z.Len())))
		start := 0
		if from == right {
			start = z.Len() - n
		}

		removed, err := rangeFrom(z, start, start+n, from)
		if err != nil {
			return err
		}

		if hasCount || n == 0 {
			c.memberArray(removed, true)
		} else {
			c.Array(2)
			c.Bulk(removed[0].Name)
			c.score(removed[0].Score)
		}
		return z.Remove(start, start+n)
	}
}

// zscore implements ZSCORE and ZMSCORE.
func zscore(c *call) error {
	_, scores, err := c.scoresOf(c.args[2:])
	if err != nil {
		return err
	}
	if c.name == "zmscore" {
		c.Array(len(c.args) - 2)
	}
	for _, score := range scores {
		if !math.IsNaN(score) {
			c.score(score)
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

		z, scores, err := c.scoresOf(c.args[2:3])
		at := -1
		if err == nil && !math.IsNaN(scores[0]) {
			at, err = z.Rank(collection.Member{Score: scores[0], Name: c.args[2]})
		}
		if err != nil {
			return err
		}

		rank := int64(at)
		if from == right {
			rank = int64(z.Len() - 1 - at)
		}

		switch {
		case at < 0 && withScore:
			c.NullArray()
		case at < 0:
			c.Null()
		case withScore:
			c.Array(2)
			c.Int(rank)
			c.score(scores[0])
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

	if isDistinct || z.Len() == 0 {
		n = min(n, int64(z.Len()))
	}
	if err := c.reserveFor(n, decodedBytes); err != nil {
		return err
	}

	switch members, err := z.Random(int(n), isDistinct); {
	case err != nil:
		return err
	case len(c.args) > 2:
		c.memberArray(members, withScores)
	case n == 0:
		c.Null()
	default:
		c.Bulk(members[0].Name)
	}
	return nil
}

// zscan implements ZSCAN. It returns a small sorted set at once, as Redis does, and a large one in
// pieces.
func zscan(c *call) error {
	o, err := parseScan(c.name, c.args[2], c.args[3:])
	if err != nil {
		return err
	}

	z, err := c.sortedSet(c.args[1])
	if err != nil {
		return err
	}

	found, next, err := z.Scan(o.cursor, o.count)
	if err != nil {
		return err
	}

	pattern := c.matcherOf(o.pattern)
	found = slices.DeleteFunc(found,
		func(m collection.Member) bool { return !pattern.matches(m.Name) })
	if pattern.err != nil {
		return pattern.err
	}

	c.Array(2)
	c.Text(strconv.FormatUint(next, 10))
	c.Array(2 * len(found))

	var text []byte
	for _, m := range found {
		text = appendScore(text[:0], m.Score)
		c.Bulk(m.Name)
		c.Bulk(text)
	}
	return nil
}
