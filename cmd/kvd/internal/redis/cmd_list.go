package redis

import (
	"bytes"
	"cmp"
	"math"
	"slices"

	"kvd/cmd/kvd/internal/collection"
	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/memory"
)

// Commands on lists; command.go explains the fields of the table. A list is stored as one value,
// which package collection encodes. A command decodes the whole list, and the commands of a MULTI
// share the decoded list until it is saved; see opened.go. A command may write its reply before a
// step that can fail, because batch.step replaces the reply with the error.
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

// side is one of the ends of a list.
type side bool

const (
	left  side = false
	right side = true
)

// decodedList is a decoded list. A key that does not exist is an empty list.
type decodedList struct {
	container
	elements  [][]byte
	bytes     int // of the elements when they are encoded
	commands  int // the number of commands that have used it since it was decoded
	isChanged bool
}

// list returns the list at a key. Changes to it reach the store later; see openedSet.
func (c *call) list(arg []byte) (*decodedList, error) {
	l, err := openDecoded(c, arg, frontend.ListType, func(s container) (*decodedList, error) {
		if err := c.reserveFor(int64(s.len), decodedBytes); err != nil || s.len == 0 {
			return &decodedList{container: s}, err
		}
		all, err := collection.DecodeList(s.content)
		return &decodedList{container: s, elements: all, bytes: collection.ElementBytes(all)}, err
	})
	if err == nil {
		l.commands++
	}
	return l, err
}

// searchedList is like call.list for the command's key. It also counts the comparison of all
// elements as work; see maxWorkBytes.
func (c *call) searchedList() (*decodedList, error) {
	l, err := c.list(c.args[1])
	if err != nil {
		return nil, err
	}
	return l, l.addWork(l.bytes)
}

// addWork counts a pass over the list toward maxWorkBytes. The command that has decoded the list is
// exempt, because the decoding has been counted.
func (l *decodedList) addWork(amount int) error {
	if l.commands == 1 {
		return nil
	}
	return l.c.addWork(int64(amount))
}

func (l *decodedList) Len() int { return len(l.elements) }

// Save writes a changed list to the transaction, or deletes its key if the list is empty.
func (l *decodedList) Save(expiry frontend.Expiry) error {
	switch {
	case !l.isChanged: // the stored value is current
	case l.Len() == 0:
		l.c.Delete(l.key)
	case !l.c.Reserve(memory.WriteCopies * max(l.bytes-len(l.content), 0)):
		return memory.ErrShort
	default:
		value, err := collection.EncodeList(l.elements)
		if err != nil {
			return err
		}
		expiry.Put(l.c, l.key, value)
	}
	return nil
}

// replace replaces l.elements[from:to]. After an error, the list is unchanged.
func (l *decodedList) replace(from, to int, elements ...[]byte) error {
	added := collection.ElementBytes(elements)
	size := l.bytes + added - collection.ElementBytes(l.elements[from:to])
	if collection.ValueBytes(l.Len()+len(elements)-(to-from), size) > collection.MaxBytes {
		return collection.ErrTooLarge
	}
	// Reserve the new elements, and for each half of decodedBytes, the estimated overhead of a
	// decoded element including room to grow.
	if err := l.c.reserveFor(1, added+len(elements)*decodedBytes/2); err != nil {
		return err
	}

	if len(elements) != to-from { // the rest of the list moves
		if err := l.addWork(l.Len() - to); err != nil {
			return err
		}
	}

	l.elements = slices.Replace(l.elements, from, to, elements...)
	l.bytes = size
	l.isChanged = true
	return nil
}

// trim keeps only l.elements[from:to].
func (l *decodedList) trim(from, to int) {
	l.bytes -= collection.ElementBytes(l.elements[:from]) + collection.ElementBytes(l.elements[to:])
	l.elements = l.elements[from:to]
	l.isChanged = true
}

// push adds elements one after the other.
func (l *decodedList) push(to side, elements ...[]byte) error {
	if to == right {
		return l.replace(l.Len(), l.Len(), elements...)
	}
	err := l.replace(0, 0, elements...)
	if err == nil {
		slices.Reverse(l.elements[:len(elements)])
	}
	return err
}

// pop removes up to limit elements, and returns them in the order of their removal. The result is
// valid until the next change.
func (l *decodedList) pop(from side, limit int64) (removed [][]byte) {
	switch n := int(min(limit, int64(l.Len()))); {
	case n == 0: // without a call of trim, the list does not count as changed
	case from == left:
		removed = l.elements[:n]
		l.trim(n, l.Len())
	default:
		removed = l.elements[l.Len()-n:]
		l.trim(0, l.Len()-n)
		slices.Reverse(removed)
	}
	return removed
}

// position converts the index in arg, and returns -1 if there is no such element.
func (l *decodedList) position(arg []byte) (int, error) {
	i, err := parseInt(arg)
	if i < 0 {
		i += int64(l.Len())
	}
	if err != nil || i < 0 || i >= int64(l.Len()) {
		return -1, err
	}
	return int(i), nil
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

// push returns LPUSH or RPUSH, or without mayCreate their variants that need an existing list.
func push(to side, mayCreate bool) func(c *call) error {
	return func(c *call) error {
		l, err := c.list(c.args[1])
		if err == nil && (mayCreate || l.Len() > 0) {
			err = l.push(to, c.args[2:]...)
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

		switch {
		case l.Len() == 0 && hasCount:
			c.NullArray()
		case l.Len() == 0:
			c.Null()
		case hasCount:
			c.bulkArray(l.pop(from, n))
		default:
			c.Bulk(l.pop(from, 1)[0])
		}
		return nil
	}
}

func lindex(c *call) error {
	l, err := c.list(c.args[1])
	at := -1
	if err == nil && l.Len() > 0 {
		at, err = l.position(c.args[2])
	}
	switch {
	case err != nil:
		return err
	case at < 0:
		c.Null()
	default:
		c.Bulk(l.elements[at])
	}
	return nil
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
	return l.replace(at, at+1, c.args[3])
}

// linsert implements LINSERT key BEFORE|AFTER pivot element.
func linsert(c *call) error {
	isAfter := is(c.args[2], "after")
	if !isAfter && !is(c.args[2], "before") {
		return errSyntax
	}

	l, err := c.searchedList()
	if err != nil {
		return err
	}

	at := slices.IndexFunc(l.elements, func(e []byte) bool { return bytes.Equal(e, c.args[3]) })
	switch {
	case l.Len() == 0:
		c.Int(0)
		return nil
	case at < 0:
		c.Int(-1)
		return nil
	case isAfter:
		at++
	}
	c.Int(int64(l.Len() + 1))
	return l.replace(at, at, c.args[4])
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

	l, err := c.searchedList()
	if err != nil {
		return err
	}

	found := l.matches(c.args[3], from, math.MaxInt64)
	if n > 0 {
		found = found[:min(n, int64(len(found)))]
	}

	c.Int(int64(len(found)))
	if len(found) == 0 {
		return nil
	}

	// found holds all occurrences between its two ends, so remove all within that range.
	first, last := slices.Min(found), slices.Max(found)
	kept := slices.DeleteFunc(l.elements[first:last+1],
		func(e []byte) bool { return bytes.Equal(e, c.args[3]) })
	l.elements = slices.Delete(l.elements, first+len(kept), last+1)
	l.bytes = collection.ElementBytes(l.elements)
	l.isChanged = true
	return nil
}

// listRange returns the list and the range of a command such as LRANGE key start stop.
func (c *call) listRange() (l *decodedList, from, to int, err error) {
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
	if err == nil {
		c.bulkArray(l.elements[from:to])
	}
	return err
}

func ltrim(c *call) error {
	l, from, to, err := c.listRange()
	if err == nil && l.Len() > 0 {
		l.trim(from, to) // as in Redis, this counts as a write for WATCH even if nothing is removed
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

	l, err := c.searchedList()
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
	if source.Len() == 0 {
		c.Null()
		return nil
	}

	moved := source.elements[0]
	if from == right {
		moved = source.elements[source.Len()-1]
	}

	c.Bulk(moved)
	if bytes.Equal(c.args[1], c.args[2]) {
		source.pop(from, 1)
		return source.push(to, moved)
	}

	target, err := c.list(c.args[2])
	if err != nil {
		return err
	}
	if err := target.push(to, moved); err != nil { // first, because only this can be refused
		return err
	}
	source.pop(from, 1)
	return nil
}
