package memcached

import (
	"bytes"
	"slices"
	"strconv"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/replication"
)

// command describes how to parse and execute a memcached command.
type command struct {
	name       string
	needs      frontend.Need // for each key; a command without it is denied
	read       func(a *arguments, words [][]byte) error
	hasValue   bool // a data block follows the command line
	canBeQuiet bool // accepts noreply
	traits     traits
	on         func(c *call, key []byte) error // executes a key command; called for each key
	end        string                          // sent after the last key
	// do executes a command that has no on function. It returns the reply, or "" for none.
	do func(s *session, q *request) (reply string, err error)
}

type traits uint8

const (
	writes traits = 1 << iota
	// loose commands may write unconditionally after a read in a non-linearizable bucket, and can
	// then overwrite a concurrent write.
	loose
	// versioned commands use CAS values, which a value receives only when its write commits.
	versioned
	// continues marks a part of a client's command that may run after another part has written.
	continues
)

var commands = map[string]*command{}

func init() {
	const read, write, readWrite = frontend.Read, frontend.Write, frontend.ReadWrite
	storage := func(needs frontend.Need, on func(c *call, key []byte) error) command {
		return command{read: (*arguments).readStore, hasValue: true, canBeQuiet: true,
			traits: writes, needs: needs, on: on}
	}
	for name, c := range map[string]command{
		"set":     storage(write, set),
		"add":     storage(readWrite, add),
		"replace": storage(readWrite, replace),
		"append":  storage(readWrite, appendTo),
		"prepend": storage(readWrite, prependTo),
		"cas": {read: (*arguments).readCas, hasValue: true, canBeQuiet: true,
			traits: writes | versioned, needs: readWrite, on: cas},
		"get": {read: (*arguments).readKeys, needs: read, on: get, end: "END\r\n"},
		"gets": {read: (*arguments).readKeys, traits: versioned, needs: read, on: get,
			end: "END\r\n"},
		"gat": {read: (*arguments).readTouchKeys, needs: readWrite, do: touchAndGet},
		"gats": {read: (*arguments).readTouchKeys, traits: versioned, needs: readWrite,
			do: touchAndGet},
		"incr": {read: (*arguments).readAdd, canBeQuiet: true, traits: writes, needs: readWrite,
			on: incr},
		"decr": {read: (*arguments).readAdd, canBeQuiet: true, traits: writes, needs: readWrite,
			on: decr},
		"touch": {read: (*arguments).readTouch, canBeQuiet: true, traits: writes | loose,
			needs: readWrite, on: touch},
		"delete": {read: (*arguments).readDelete, canBeQuiet: true, traits: writes | loose,
			needs: write, on: del},
		"flush_all": {read: (*arguments).readWords, canBeQuiet: true, needs: frontend.Admin,
			do: flushAll},
		"verbosity": {read: (*arguments).readLevel, canBeQuiet: true, needs: frontend.User,
			do: verbosity},
		"version": {read: (*arguments).readNothing, needs: frontend.User, do: versionCommand},
		"stats":   {read: (*arguments).readWords, needs: frontend.User, do: statsCommand},
		"quit":    {read: (*arguments).readNothing, needs: frontend.Nothing, do: quit},
	} {
		c.name = name
		commands[name] = &c
	}
}

// call is one execution of a key command, with its transaction and reply buffer. It may be repeated
// from the beginning if the transaction is retried.
type call struct {
	frontend.Txn
	*request
	prefix  []byte // the bucket prefix
	keyBuf  []byte // backing memory for storeKey
	out     []byte
	lookups int // keys looked up, for stats
	hits    int // keys found, for stats
}

// storeKey returns key with the bucket prefix. The result is valid until the transaction ends.
func (c *call) storeKey(key []byte) []byte {
	at := len(c.keyBuf)
	c.keyBuf = append(append(c.keyBuf, c.prefix...), key...)
	return c.keyBuf[at:len(c.keyBuf):len(c.keyBuf)]
}

func (c *call) reply(line string) error {
	c.out = append(append(c.out, line...), '\r', '\n')
	return nil
}

// text decodes a stored string and its flags. It fails for any other type.
func text(h replication.Held) (s []byte, flags uint32, err error) {
	kind, flags, s := frontend.TypeOf(h.Value)
	if kind != frontend.TextType {
		return nil, 0, errNoText
	}
	return s, flags, nil
}

func get(c *call, key []byte) error {
	h := c.Get(c.storeKey(key))
	c.lookups++
	if h.Version == 0 {
		return nil
	}
	c.hits++
	s, flags, err := text(h)
	if err != nil {
		return err
	}
	c.out = append(append(append(c.out, "VALUE "...), key...), ' ')
	c.out = append(strconv.AppendUint(c.out, uint64(flags), 10), ' ')
	c.out = strconv.AppendInt(c.out, int64(len(s)), 10)
	if c.traits&versioned != 0 {
		c.out = strconv.AppendUint(append(c.out, ' '), h.Version, 10)
	}
	c.out = append(append(append(c.out, '\r', '\n'), s...), '\r', '\n')
	return nil
}

func (c *call) store(key []byte) error {
	expiryOf(c.exptime).Put(c, key, frontend.Text(c.value, c.flags))
	return c.reply("STORED")
}

func set(c *call, key []byte) error { return c.store(c.storeKey(key)) }

func add(c *call, key []byte) error {
	whole := c.storeKey(key)
	if c.Get(whole).Version > 0 {
		return c.reply("NOT_STORED")
	}
	return c.store(whole)
}

func replace(c *call, key []byte) error {
	whole := c.storeKey(key)
	if c.Get(whole).Version == 0 {
		return c.reply("NOT_STORED")
	}
	return c.store(whole)
}

func cas(c *call, key []byte) error {
	whole := c.storeKey(key)
	switch c.Get(whole).Version {
	case 0:
		return c.reply("NOT_FOUND")
	case c.number:
		return c.store(whole)
	}
	return c.reply("EXISTS")
}

func appendTo(c *call, key []byte) error {
	return c.change(key, func(s []byte) []byte { return slices.Concat(s, c.value) })
}

func prependTo(c *call, key []byte) error {
	return c.change(key, func(s []byte) []byte { return slices.Concat(c.value, s) })
}

// change replaces a string with to(s), and keeps its flags and expiry.
func (c *call) change(key []byte, to func(s []byte) []byte) error {
	whole := c.storeKey(key)
	h := c.Get(whole)
	if h.Version == 0 {
		return c.reply("NOT_STORED")
	}
	s, flags, err := text(h)
	if err != nil {
		return err
	}
	c.Put(whole, frontend.Text(to(s), flags), h.Expires)
	return c.reply("STORED")
}

func incr(c *call, key []byte) error {
	// Wraps around, as in memcached.
	return c.count(key, func(n uint64) uint64 { return n + c.number })
}

func decr(c *call, key []byte) error {
	return c.count(key, func(n uint64) uint64 { return n - min(n, c.number) })
}

func (c *call) count(key []byte, next func(n uint64) uint64) error {
	whole := c.storeKey(key)
	h := c.Get(whole)
	if h.Version == 0 {
		return c.reply("NOT_FOUND")
	}
	s, flags, err := text(h)
	if err != nil {
		return err
	}
	n, err := strconv.ParseUint(string(bytes.TrimSpace(s)), 10, 64)
	if err != nil {
		return errNoNumber
	}
	sum := strconv.AppendUint(nil, next(n), 10)
	c.Put(whole, frontend.Text(sum, flags), h.Expires)
	return c.reply(string(sum))
}

func touch(c *call, key []byte) error {
	whole := c.storeKey(key)
	h := c.Get(whole)
	if h.Version == 0 {
		return c.reply("NOT_FOUND")
	}
	c.renew(whole, h)
	return c.reply("TOUCHED")
}

// renew gives a value the expiry of the command.
func (c *call) renew(whole []byte, h replication.Held) {
	if end := expiryOf(c.exptime); h.Version > 0 && (end.TTL != 0 || end.At != h.Expires) {
		end.Put(c, whole, h.Value)
	}
}

// getAndTouch is gat for one key. If get fails, the step fails and the touch is discarded.
func getAndTouch(c *call, key []byte) error {
	err := get(c, key)
	whole := c.storeKey(key)
	c.renew(whole, c.Get(whole))
	return err
}

// touchText is touch for gats, which must not change a key for which it then reports an error.
func touchText(c *call, key []byte) error {
	if _, _, err := text(c.Get(c.storeKey(key))); err != nil {
		return nil
	}
	return touch(c, key)
}

func del(c *call, key []byte) error {
	whole := c.storeKey(key)
	if c.Has(whole).Version == 0 {
		return c.reply("NOT_FOUND")
	}
	c.Delete(whole)
	return c.reply("DELETED")
}
