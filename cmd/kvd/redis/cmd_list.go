package redis

import (
	"bytes"
	"cmp"
	"math"
	"slices"

	"kvd/cmd/kvd/internal/collection"
	"kvd/cmd/kvd/internal/frontend"
)

// Commands on lists. Package collection encodes them.
var listCommands = collectionCommands([]command{
	{name: "lpush", arity: -3, keys: one, flags: writes, rule: canUpdate, on: push(left, true)},
	{name: "rpush", arity: -3, keys: one, flags: writes, rule: canUpdate, on: push(right, true)},
	{name: "lpushx", arity: -3, keys: one, flags: writes, rule: canUpdate, on: push(left, false)},
	{name: "rpushx", arity: -3, keys: one, flags: writes, rule: canUpdate, on: push(right, false)},
	{name: "lpop", arity: -2, keys: one, flags: writes, rule: canUpdate, on: pop(left)},
	{name: "rpop", arity: -2, keys: one, flags: writes, rule: canUpdate, on: pop(right)},
	{name: "lset", arity: 4, keys: one, flags: writes, rule: canUpdate, on: lset},
	{name: "linsert", arity: 5, keys: one, flags: writes, rule: canUpdate, on: linsert},
	{name: "lrem", arity: 4, keys: one, flags: writes, rule: canUpdate, on: lrem},
	{name: "ltrim", arity: 4, keys: one, flags: writes, rule: canUpdate, on: ltrim},
	{name: "lmove", arity: 5, keys: two, flags: writes | isolated, rule: canUpdate, on: lmove},
	{name: "rpoplpush", arity: 3, keys: two, flags: writes | isolated, rule: canUpdate,
		on: func(c *call) error { return c.moveElement(right, left) }},
	{name: "llen", arity: 2, keys: one, rule: canRead, on: replyLength(frontend.ListType)},
	{name: "lindex", arity: 3, keys: one, rule: canRead, on: lindex},
	{name: "lrange", arity: 4, keys: one, rule: canRead, on: lrange},
	{name: "lpos", arity: -3, keys: one, rule: canRead, on: lpos},
})

// side is one of the ends of a list.
type side bool

const (
	left  side = false
	right side = true
)

// decodedList is a decoded list. A key that does not exist is an empty list.
type decodedList struct {
	container
	elements [][]byte
}

func (c *call) list(arg []byte) (l decodedList, err error) {
	if l.container, err = c.openContainer(arg, frontend.ListType); err == nil {
		l.elements, err = elementsOf(&l.container, collection.DecodeList)
	}
	return l, err
}

func (l *decodedList) save() error { return l.store(collection.EncodeList(l.elements)) }

// push adds elements one after the other.
func (l *decodedList) push(to side, elements [][]byte) {
	if to == right {
		l.elements = append(l.elements, elements...)
		return
	}
	l.elements = slices.Concat(elements, l.elements)
	slices.Reverse(l.elements[:len(elements)])
}

// pop removes up to limit elements, and returns them in the order of their removal.
func (l *decodedList) pop(from side, limit int64) (removed [][]byte) {
	n := int(min(limit, int64(len(l.elements))))
	if from == left {
		removed, l.elements = l.elements[:n], l.elements[n:]
		return removed
	}
	kept := len(l.elements) - n
	removed, l.elements = l.elements[kept:], l.elements[:kept:kept]
	slices.Reverse(removed)
	return removed
}

// at returns the element at the index in arg, or nil if there is none.
func (l *decodedList) at(arg []byte) (*[]byte, error) {
	i, err := parseInt(arg)
	if i < 0 {
		i += int64(len(l.elements))
	}
	if err != nil || i < 0 || i >= int64(len(l.elements)) {
		return nil, err
	}
	return &l.elements[i], nil
}

// matches returns the positions of element among the first limit ones from one side.
func (l *decodedList) matches(element []byte, from side, limit int64) (positions []int) {
	for i := range int(min(limit, int64(len(l.elements)))) {
		if from == right {
			i = len(l.elements) - 1 - i
		}
		if bytes.Equal(l.elements[i], element) {
			positions = append(positions, i)
		}
	}
	return positions
}

func (c *call) bulkArray(elements [][]byte) {
	c.Array(len(elements))
	for _, element := range elements {
		c.Bulk(element)
	}
}

func push(to side, mayCreate bool) func(c *call) error {
	return func(c *call) error {
		l, err := c.list(c.args[1])
		if err == nil && (mayCreate || l.len > 0) {
			l.push(to, c.args[2:])
			err = l.save()
		}
		if err == nil {
			c.Int(int64(len(l.elements)))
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
		removed := l.pop(from, n)
		switch {
		case l.len == 0 && hasCount:
			c.NullArray()
		case l.len == 0:
			c.Null()
		case hasCount:
			c.bulkArray(removed)
		default:
			c.Bulk(removed[0])
		}
		if len(removed) == 0 {
			return nil
		}
		return l.save()
	}
}

func lindex(c *call) error {
	l, err := c.list(c.args[1])
	var element *[]byte
	if err == nil && l.len > 0 {
		element, err = l.at(c.args[2])
	}
	switch {
	case err != nil:
	case element == nil:
		c.Null()
	default:
		c.Bulk(*element)
	}
	return err
}

func lset(c *call) error {
	l, err := c.list(c.args[1])
	switch {
	case err != nil:
		return err
	case l.len == 0:
		return errNoSuchKey
	}
	element, err := l.at(c.args[2])
	switch {
	case err != nil:
		return err
	case element == nil:
		return replyError("ERR index out of range")
	}
	*element = c.args[3]
	c.Status("OK")
	return l.save()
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
	at := slices.IndexFunc(l.elements, func(e []byte) bool { return bytes.Equal(e, c.args[3]) })
	switch {
	case l.len == 0:
		c.Int(0)
		return nil
	case at < 0:
		c.Int(-1)
		return nil
	case isAfter:
		at++
	}
	l.elements = slices.Insert(l.elements, at, c.args[4])
	c.Int(int64(len(l.elements)))
	return l.save()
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
	found := l.matches(c.args[3], from, math.MaxInt64)
	if n > 0 {
		found = found[:min(n, int64(len(found)))]
	}
	if c.Int(int64(len(found))); len(found) == 0 {
		return nil
	}
	for _, at := range found {
		l.elements[at] = nil // a decoded element is never nil
	}
	l.elements = slices.DeleteFunc(l.elements, func(e []byte) bool { return e == nil })
	return l.save()
}

// listRange returns the list of a command such as LRANGE key start stop, with only that range.
func (c *call) listRange() (decodedList, error) {
	start, stop, err := parseInts(c.args[2], c.args[3])
	if err != nil {
		return decodedList{}, err
	}
	l, err := c.list(c.args[1])
	from, to := indexRange(start, stop, len(l.elements))
	l.elements = l.elements[from:to]
	return l, err
}

func lrange(c *call) error {
	l, err := c.listRange()
	if err == nil {
		c.bulkArray(l.elements)
	}
	return err
}

func ltrim(c *call) error {
	l, err := c.listRange()
	if err != nil {
		return err
	}
	if c.Status("OK"); l.len == 0 {
		return nil
	}
	return l.save() // as in Redis, this counts as a write for WATCH even if nothing is removed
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
			if o.rank, o.from, err = parseDirected(option[1]); err == nil && o.rank == 0 {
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
	found := l.matches(c.args[2], o.from, cmp.Or(o.maxLen, math.MaxInt64))
	found = found[min(o.rank-1, int64(len(found))):]
	found = found[:min(cmp.Or(o.count, math.MaxInt64), int64(len(found)))]
	switch {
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
	if source.len == 0 {
		c.Null()
		return nil
	}
	moved := source.pop(from, 1)
	c.Bulk(moved[0])
	if bytes.Equal(c.args[1], c.args[2]) {
		source.push(to, moved)
		return source.save()
	}
	target, err := c.list(c.args[2])
	if err != nil {
		return err
	}
	target.push(to, moved)
	if err := target.save(); err != nil { // first, because only this write can be refused
		return err
	}
	return source.save()
}
