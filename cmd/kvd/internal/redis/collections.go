package redis

import (
	"fmt"
	"math"

	"kvd/cmd/kvd/internal/collection"
	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/memory"
	"kvd/cmd/kvd/internal/hashpages"
)

// This file has what the commands on collections share. The collections are hashes, sets, sorted
// sets and lists, and the packages hashpages and collection store them. A call is one running
// command; see command.go.

// collectionCommands makes commands convert the errors of the packages hashpages and collection.
// Like all commands, they may write a part of their reply before they fail, because batch.step then
// replaces that part with the error.
func collectionCommands(all []command) []command {
	for i, c := range all {
		all[i].on = func(current *call) error { return collectionError(c.on(current)) }
	}
	return all
}

func collectionError(err error) error {
	switch err {
	case hashpages.ErrType:
		return errType
	case hashpages.ErrCorrupt, collection.ErrCorrupt:
		return replyError("ERR " + err.Error())
	case hashpages.ErrTooLarge, hashpages.ErrNoPages, hashpages.ErrRangeTooLarge,
		hashpages.ErrListTooLarge, hashpages.ErrListTooLong, hashpages.ErrNoListPages:
		return limitError(err.Error())
	}
	return err
}

// A large collection is stored in pages, and each changed element may rewrite other pages. Changes
// of these sizes nevertheless fit in a transaction of a cluster, however large the collection is.
const (
	fieldBatchAdvice  = "change at most 500 elements and 256 KiB of a large hash or set at a time"
	memberBatchAdvice = "change at most 100 members and 16 KiB of a large sorted set at a time"
)

// withBatchAdvice adds a batch size that works to the error of a transaction that is too large.
func withBatchAdvice(err error, reqs []request) error {
	if !frontend.IsTooLarge(err) {
		return err
	}
	advised := err
	for _, r := range reqs {
		switch r.name {
		case "zadd", "zincrby", "zrem", "zpopmin", "zpopmax", "zremrangebyrank", "zremrangebylex":
			return fmt.Errorf("%w; %s", err, memberBatchAdvice)
		case "hset", "hmset", "hsetnx", "hdel", "hincrby", "hincrbyfloat", "sadd", "srem", "spop":
			advised = fmt.Errorf("%w; %s", err, fieldBatchAdvice)
		}
	}
	return advised
}

// The memory for one element of a collection, besides its bytes.
const (
	decodedBytes  = 64  // a decoded element of a list or a sorted set, with room to grow
	computedBytes = 256 // a member that a command indexes, or puts into pages
)

// maxWorkBytes limits the work of one transaction or script: the size of the collections that it
// decodes or searches. Other writes wait for that work. The limits on the data that a transaction
// reads do not bound it, because they count each key only once.
const maxWorkBytes = 128 << 20

// addWork accounts for collections that the command is about to decode.
func (c *call) addWork(bytes int64) error {
	c.workBytes += bytes
	if c.workBytes > maxWorkBytes {
		return errTooLarge
	}
	return nil
}

// reserveFor reserves memory for n elements until the command ends.
func (c *call) reserveFor(n int64, bytesEach int) error {
	if !c.ReserveScratch(int(n) * bytesEach) {
		return memory.ErrShort
	}
	return nil
}

// container is the key of a list or a sorted set, as it was read.
type container struct {
	c       *call
	key     []byte
	kind    byte
	expires int64
	value   []byte // nil if the key does not exist
	content []byte // what follows the header
	len     int
}

// openContainer reads a key and checks its type. It decodes only the length.
func (c *call) openContainer(arg []byte, kind byte) (s container, err error) {
	s = container{c: c, key: c.key(arg), kind: kind}
	h := c.Get(s.key)
	actual, _, content := frontend.TypeOf(h.Value)
	switch {
	case h.Version == 0:
		return s, nil
	case actual != kind:
		return s, errType
	}

	s.expires = h.Expires
	s.value = h.Value
	s.content = content
	if kind == frontend.SortedSetType {
		s.len, err = hashpages.SortedLen(h.Value)
	} else {
		s.len, err = hashpages.ListLen(h.Value)
	}
	return s, err
}

// replyLength returns a command that replies with the length of a list or a sorted set.
func replyLength(kind byte) func(c *call) error {
	return func(c *call) error {
		// An earlier command of the MULTI or the script may have decoded the collection already;
		// see opened.go. That counts as a hit in the statistics.
		if o := c.opened.byKey[string(c.args[1])]; o != nil && o.kind == kind {
			c.countLookup(true)
			c.Int(int64(o.Len()))
			return nil
		}
		s, err := c.openContainer(c.args[1], kind)
		if err == nil {
			c.Int(int64(s.len))
		}
		return err
	}
}

// indexRange converts inclusive indexes, which count from the end if they are negative, to the
// bounds of a slice of a collection with n elements.
func indexRange(start, stop int64, n int) (from, to int) {
	if start < 0 {
		start = max(start+int64(n), 0)
	}
	if stop < 0 {
		stop += int64(n)
	}
	if start > stop || start >= int64(n) {
		return 0, 0
	}
	return int(start), int(min(stop, int64(n)-1)) + 1
}

func parseInts(a, b []byte) (x, y int64, err error) {
	if x, err = parseInt(a); err == nil {
		y, err = parseInt(b)
	}
	return x, y, err
}

// parseAtLeast parses an integer, and fails with refusal if that is invalid or below least.
func parseAtLeast(arg []byte, minimum int64, refusal replyError) (int64, error) {
	n, err := parseInt(arg)
	if err != nil || n < minimum {
		return 0, refusal
	}
	return n, nil
}

// popCount returns the optional count of a command such as LPOP key [count].
func (c *call) popCount() (n int64, isGiven bool, err error) {
	if len(c.args) == 2 {
		return 1, false, nil
	}
	n, err = parseAtLeast(c.args[2], 0, "ERR value is out of range, must be positive")
	return n, true, err
}

// randomCount returns the optional count of a command such as SRANDMEMBER key [count]. A positive
// count asks for distinct elements, and a negative one allows repeats.
func (c *call) randomCount() (n int64, isDistinct bool, err error) {
	const maxRepeated = 1 << 20
	if len(c.args) == 2 {
		return 1, true, nil
	}
	switch n, err = parseInt(c.args[2]); {
	case n < -math.MaxInt64/2: // Redis refuses it too
		err = replyError("ERR value is out of range")
	case n < -maxRepeated:
		err = limitError("value is out of range")
	}
	return max(n, -n), n >= 0, err
}
