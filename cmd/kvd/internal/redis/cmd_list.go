package redis

import (
	"bytes"
	"cmp"
	"math"
	"slices"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/hashpages"
)

// Commands on lists; command.go explains the fields of the table. Package hashpages stores lists.
// The commands of a MULTI share a decoded list until it is saved; see opened.go. A command may
// write its reply before a step that can fail, because batch.step replaces it with the error.
var listCommands = bufferedCommands([]command{
	{name: "lpush", arity: -3, keys: one, flags: writes, rule: canUpdate, on: push(left, true)},
	{name: "rpush", arity: -3, keys: one, flags: writes, rule: canUpdate, on: push(right, true)},
	{name: "lpushx", arity: -3, keys: one, flags: writes, rule: canUpdate, on: push(left, false)},
	{name: "rpushx", arity: -3, keys: one, flags: writes, rule: canUpdate, on: push(right, false)},
	{name: "lpop", arity: -2, keys: one, flags: writes | returning, rule: canUpdate, on: pop(left)},
	{name: "rpop", arity: -2, keys: one, flags: writes | returning, rule: canUpdate,
		on: pop(right)},
	{name: "lset", arity: 4, keys: one, flags: writes, rule: canUpdate, on: lset},
	{name: "linsert", arity: 5, keys: one, flags: writes, rule: canUpdate, on: linsert},
	{name: "lrem", arity: 4, keys: one, flags: writes, rule: canUpdate, on: lrem},
	{name: "ltrim", arity: 4, keys: one, flags: writes, rule: canUpdate, on: ltrim},
	{name: "lmove", arity: 5, keys: two, flags: writes | isolated | returning, rule: canUpdate,
		on: lmove},
	{name: "rpoplpush", arity: 3, keys: two, flags: writes | isolated | returning, rule: canUpdate,
		on: func(c *call) error { return c.moveElement(right, left) }},
	{name: "llen", arity: 2, keys: one, rule: canRead, on: replyLength(frontend.ListType)},
	{name: "lindex", arity: 3, keys: one, rule: canRead, on: lindex},
	{name: "lrange", arity: 4, keys: one, rule: canRead, on: lrange},
	{name: "lpos", arity: -3, keys: one, rule: canRead, on: lpos},
})

// side is one of the ends of a list or a sorted set.
type side = hashpages.Side

const (
	left  = hashpages.Left
	right = hashpages.Right
)

// openList is a decoded list. A key that does not exist is an empty list.
type openList struct{ *hashpages.List }

// list returns the list at a key. Changes to it reach the store later; see openedSet.
func (c *call) list(arg []byte) (openList, error) {
	return openDecoded(c, arg, frontend.ListType, func(s container) (openList, error) {
		l, err := hashpages.OpenList(&c.Metered, s.key, s.value, c.addWork)
		return openList{l}, err
	})
}

// push adds elements one after the other.
func (l openList) push(to side, elements ...[]byte) error {
	if to == right {
		return l.Replace(l.Len(), l.Len(), elements...)
	}
	if len(elements) > 1 {
		elements = slices.Clone(elements)
		slices.Reverse(elements)
	}
	return l.Replace(0, 0, elements...)
}

// outermost returns the positions of up to n elements at one side.
func (l openList) outermost(at side, n int64) (from, to int) {
	count := int(min(n, int64(l.Len())))
	if at == left {
		return 0, count
	}
	return l.Len() - count, l.Len()
}

// position converts the index in arg, and returns -1 if there is no such element.
func (l openList) position(arg []byte) (int, error) {
	i, err := parseInt(arg)
	if i < 0 {
		i += int64(l.Len())
	}
	if err != nil || i < 0 || i >= int64(l.Len()) {
		return -1, err
	}
	return int(i), nil
}

// find returns the positions of an element that the options of LPOS select.
func (c *call) find(l openList, element []byte, o positionOptions) (positions []int, err error) {
	const positionBytes = 96 // in a slice with room to grow, and as a range of LREM
	skipped := int64(0)
	limit := min(cmp.Or(o.maxLen, math.MaxInt64), int64(l.Len()))
	failure := l.Find(element, o.from, int(limit), func(at int) bool {
		if skipped < o.rank-1 {
			skipped++
			return true
		}
		positions = append(positions, at)
		err = c.reserveFor(1, positionBytes)
		return err == nil && int64(len(positions)) != o.count
	})
	return positions, cmp.Or(failure, err)
}

func (c *call) bulkArray(elements [][]byte) {
	c.Array(len(elements))
	for _, element := range elements {
		c.Bulk(element)
	}
}

// push returns LPUSH or RPUSH, or without mayCreate their variants that need an existing list.
func push(to side, mayCreate bool) func(c *call) error {
	return func(c *call) error {
		l, err := c.list(c.args[1])
		if err == nil && (mayCreate || l.Len() > 0) {
			err = l.push(to, c.args[2:]...)
		}
		if err == nil {
			c.Int(int64(l.Len()))
		}
		return err
	}
}

func pop(from side) func(c *call) error {
	return func(c *call) error {
		if len(c.args) > 3 {
			return wrongNumber(c.name)
		}

		n, hasCount, err := c.popCount()
		if err != nil {
			return err
		}

		l, err := c.list(c.args[1])
		if err != nil {
			return err
		}

		first, end := l.outermost(from, n)
		popped, err := l.Range(first, end)
		switch {
		case err != nil:
			return err
		case l.Len() == 0 && hasCount:
			c.NullArray()
		case l.Len() == 0:
			c.Null()
		case !hasCount:
			c.Bulk(popped[0])
		case from == left:
			c.bulkArray(popped)
		default:
			c.Array(len(popped))
			for _, element := range slices.Backward(popped) {
				c.Bulk(element)
			}
		}

		if len(popped) == 0 { // the list does not count as changed
			return nil
		}
		return l.Replace(first, end)
	}
}

func lindex(c *call) error {
	l, err := c.list(c.args[1])
	at := -1
	if err == nil && l.Len() > 0 {
		at, err = l.position(c.args[2])
	}
	if err != nil || at < 0 {
		c.Null()
		return err
	}

	found, err := l.Range(at, at+1)
	if err == nil {
		c.Bulk(found[0])
	}
	return err
}

func lset(c *call) error {
	l, err := c.list(c.args[1])
	switch {
	case err != nil:
		return err
	case l.Len() == 0:
		return errNoSuchKey
	}

	at, err := l.position(c.args[2])
	switch {
	case err != nil:
		return err
	case at < 0:
		return replyError("ERR index out of range")
	}
	c.Status("OK")
	return l.Replace(at, at+1, c.args[3])
}

// linsert implements LINSERT key BEFORE|AFTER pivot element.
func linsert(c *call) error {
	isAfter := is(c.args[2], "after")
	if !isAfter && !is(c.args[2], "before") {
		return errSyntax
	}

	l, err := c.list(c.args[1])
	if err != nil {
		return err
	}

	found, err := c.find(l, c.args[3], positionOptions{count: 1})
	switch {
	case err != nil:
		return err
	case l.Len() == 0:
		c.Int(0)
		return nil
	case len(found) == 0:
		c.Int(-1)
		return nil
	}

	at := found[0]
	if isAfter {
		at++
	}
	c.Int(int64(l.Len() + 1))
	return l.Replace(at, at, c.args[4])
}

// parseDirected parses a number whose sign selects the side from which a command searches.
func parseDirected(arg []byte) (n int64, from side, err error) {
	if n, err = parseInt(arg); n == math.MinInt64 {
		err = refuse("ERR value is out of range, value must between %d and %d", // as in Redis
			int64(-math.MaxInt64), int64(math.MaxInt64))
	}
	return max(n, -n), n < 0, err
}

// lrem implements LREM key count element. A count of 0 removes all occurrences.
func lrem(c *call) error {
	n, from, err := parseDirected(c.args[2])
	if err != nil {
		return err
	}

	l, err := c.list(c.args[1])
	if err != nil {
		return err
	}

	found, err := c.find(l, c.args[3], positionOptions{count: n, from: from})
	if err != nil {
		return err
	}
	c.Int(int64(len(found)))
	if from == right {
		slices.Reverse(found)
	}
	return l.RemoveEach(found)
}

// listRange returns the list and the range of a command such as LRANGE key start stop.
func (c *call) listRange() (l openList, from, to int, err error) {
	start, stop, err := parseInts(c.args[2], c.args[3])
	if err == nil {
		l, err = c.list(c.args[1])
	}
	if err == nil {
		from, to = indexRange(start, stop, l.Len())
	}
	return l, from, to, err
}

func lrange(c *call) error {
	l, from, to, err := c.listRange()
	if err != nil {
		return err
	}
	elements, err := l.Range(from, to)
	if err == nil {
		c.bulkArray(elements)
	}
	return err
}

func ltrim(c *call) error {
	l, from, to, err := c.listRange()
	if err == nil && l.Len() > 0 {
		err = l.Trim(from, to) // as in Redis, WATCH sees a write even if nothing is removed
	}
	c.Status("OK")
	return err
}

// positionOptions are the options of LPOS. A count or a maxLen of 0 means no limit.
type positionOptions struct {
	rank, count, maxLen int64
	from                side
	hasCount            bool
}

func parsePosition(options [][]byte) (o positionOptions, err error) {
	o.rank = 1
	for option := range slices.Chunk(options, 2) {
		switch {
		case len(option) < 2:
			err = errSyntax
		case is(option[0], "rank"):
			o.rank, o.from, err = parseDirected(option[1])
			if err == nil && o.rank == 0 {
				err = replyError("ERR RANK can't be zero: use 1 to start from the first match, 2 " +
					"from the second ... or use negative to start from the end of the list")
			}
		case is(option[0], "count"):
			o.hasCount = true
			o.count, err = parseAtLeast(option[1], 0, "ERR COUNT can't be negative")
		case is(option[0], "maxlen"):
			o.maxLen, err = parseAtLeast(option[1], 0, "ERR MAXLEN can't be negative")
		default:
			err = errSyntax
		}

		if err != nil {
			break
		}
	}

	return o, err
}

// lpos implements LPOS key element [RANK rank] [COUNT count] [MAXLEN length].
func lpos(c *call) error {
	o, err := parsePosition(c.args[3:])
	if err != nil {
		return err
	}

	l, err := c.list(c.args[1])
	if err != nil {
		return err
	}

	if !o.hasCount {
		o.count = 1
	}
	switch found, err := c.find(l, c.args[2], o); {
	case err != nil:
		return err
	case o.hasCount:
		c.Array(len(found))
		for _, at := range found {
			c.Int(int64(at))
		}
	case len(found) == 0:
		c.Null()
	default:
		c.Int(int64(found[0]))
	}
	return nil
}

// lmove implements LMOVE source destination LEFT|RIGHT LEFT|RIGHT.
func lmove(c *call) error {
	for _, arg := range c.args[3:] {
		if !is(arg, "left") && !is(arg, "right") {
			return errSyntax
		}
	}
	return c.moveElement(side(is(c.args[3], "right")), side(is(c.args[4], "right")))
}

func (c *call) moveElement(from, to side) error {
	source, err := c.list(c.args[1])
	if err != nil {
		return err
	}
	if source.Len() == 0 {
		c.Null()
		return nil
	}

	first, end := source.outermost(from, 1)
	found, err := source.Range(first, end)
	if err != nil {
		return err
	}

	moved := found[0]
	c.Bulk(moved)
	if bytes.Equal(c.args[1], c.args[2]) {
		if err := source.Replace(first, end); err != nil {
			return err
		}
		return source.push(to, moved)
	}

	target, err := c.list(c.args[2])
	if err != nil {
		return err
	}
	if err := target.push(to, moved); err != nil { // first, because only this can be refused
		return err
	}
	return source.Replace(first, end)
}
