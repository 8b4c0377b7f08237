package redis

import (
	"strings"

	"kvd/cmd/kvd/door"
	"kvd/cmd/kvd/redis/resp"
)

// call is a command on keys, with what it reads, writes and answers. The same call may be done
// again from its beginning.
type call struct {
	door.Turn
	*resp.Writer
	request
	prefix []byte // of keys in the store
	keyBuf []byte // of keys
}

// key is that of the store for one of a client. It is valid as long as the turn lasts.
func (c *call) key(k []byte) []byte {
	at := len(c.keyBuf)
	c.keyBuf = append(append(c.keyBuf, c.prefix...), k...)
	return c.keyBuf[at:len(c.keyBuf):len(c.keyBuf)]
}

// command is one that clients may send.
type command struct {
	name  string
	arity int // how many arguments it has with its name; -n: n at least
	flags flags
	keys  keys
	on    func(c *call) error                // a command on keys
	add   func(args [][]byte) (int64, error) // what it adds to a number, if it does nothing else
	do    func(s *session, r request) error  // any other
}

type flags uint8

const (
	writes flags = 1 << iota
	// loose commands may write what they have read before without a condition, where there are
	// none: whoever writes at the same time may be undone.
	loose
	// atOnce commands depend on all their keys together.
	atOnce
	// exact commands are possible only where changes have an order.
	exact
	// open commands are there for clients that have not shown a password.
	open
	// unqueued commands are done at once after MULTI.
	unqueued
)

// keys says which arguments are keys: from the first to the last, a negative one counted from the
// end, each step. The zero value has none.
type keys struct {
	first, last, step int
	isCounted         bool // the argument before the first says how many there are, not last
}

var (
	one     = keys{first: 1, last: 1, step: 1}
	all     = keys{first: 1, last: -1, step: 1}
	both    = keys{first: 1, last: -1, step: 2}
	counted = keys{first: 2, last: -1, step: 2, isCounted: true}
	listed  = keys{first: 3, last: -1, step: 1, isCounted: true}
)

// of returns the keys among the arguments.
func (k keys) of(args [][]byte) (found [][]byte) {
	if k.first == 0 {
		return nil
	}
	last := k.last
	if last < 0 {
		last += len(args)
	}
	if k.isCounted {
		n, _ := parseInt(args[k.first-1]) // the command says if it is none
		last = k.first + int(min(max(n, 0), int64(len(args))))*k.step - 1
	}
	for i := k.first; i <= last && i < len(args); i += k.step {
		found = append(found, args[i])
	}
	return found
}

// request is a command that has arrived.
type request struct {
	*command
	args [][]byte
}

var commands = map[string]*command{}

func init() {
	for _, list := range [][]command{stringCommands, bitCommands, numberCommands, keyCommands,
		moveCommands, hashCommands, connectionCommands, serverCommands, multiCommands,
		scriptCommands, slotCommands} {
		for i := range list {
			commands[list[i].name] = &list[i]
		}
	}
}

const longestName = 32

// find returns the command that a client means, or why there is none.
func find(args [][]byte) (*command, error) {
	var keyBuf [longestName]byte
	name := keyBuf[:0]
	if len(args[0]) <= longestName {
		for _, c := range args[0] {
			if c >= 'A' && c <= 'Z' {
				c += 'a' - 'A'
			}
			name = append(name, c)
		}
	}
	c := commands[string(name)]
	switch {
	case c == nil:
		return nil, unknown(string(name), args)
	case c.arity > 0 && len(args) != c.arity || len(args) < -c.arity:
		return nil, wrongNumber(c.name)
	}
	return c, nil
}

func wrongNumber(name string) error {
	return refuse("ERR wrong number of arguments for '%s' command", name)
}

func unknown(name string, args [][]byte) error {
	switch name {
	case "eval_ro", "evalsha_ro", "fcall", "fcall_ro":
		return errNoScripts
	}
	const most = 128
	var b strings.Builder
	for _, a := range args[1:] {
		if b.Len() >= most {
			break
		}
		b.WriteString("'" + string(a[:min(len(a), most-b.Len())]) + "' ")
	}
	return refuse("ERR unknown command '%s', with args beginning with: %s",
		args[0][:min(len(args[0]), most)], b.String())
}

// is reports whether an argument is a word, in any case.
func is(arg []byte, word string) bool {
	return len(arg) == len(word) && strings.EqualFold(string(arg), word)
}
