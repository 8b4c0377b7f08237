package redis

import (
	"strings"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/redis/resp"
)

// call is one execution of a key command, with its transaction and reply writer. It may be repeated
// from the beginning if the transaction is retried.
type call struct {
	frontend.Txn
	*resp.Writer
	request
	prefix []byte // the bucket prefix
	keyBuf []byte // backing memory for key
}

// key returns k with the bucket prefix. The result is valid until the transaction ends.
func (c *call) key(k []byte) []byte {
	at := len(c.keyBuf)
	c.keyBuf = append(append(c.keyBuf, c.prefix...), k...)
	return c.keyBuf[at:len(c.keyBuf):len(c.keyBuf)]
}

// command is an entry of the command table.
type command struct {
	name  string
	arity int // number of arguments, including the name; -n means at least n
	flags flags
	keys  keys
	on    func(c *call) error                // executes a command inside a transaction
	add   func(args [][]byte) (int64, error) // parses the delta of a pure increment; else nil
	do    func(s *session, r request) error  // executes a command that has no on function
}

type flags uint8

const (
	writes flags = 1 << iota
	// loose commands may write unconditionally after a read in a non-linearizable bucket, and can
	// then overwrite a concurrent write.
	loose
	// atomicWrite commands must be atomic across all their keys.
	atomicWrite
	// linearizable commands require a linearizable bucket.
	linearizable
	// open commands are allowed before authentication.
	open
	// unqueued commands are executed immediately, even after MULTI.
	unqueued
)

// keys locates the key arguments of a command: every step-th argument from first to last. A
// negative last counts from the end. The zero value means no keys.
type keys struct {
	first, last, step int
	isCounted         bool // the argument before first gives the number of keys; last is ignored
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
		n, _ := parseInt(args[k.first-1]) // the command itself reports an invalid count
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

// find looks up the command that args[0] names, and checks its arity.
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

// is reports whether arg equals word, ignoring case.
func is(arg []byte, word string) bool {
	return len(arg) == len(word) && strings.EqualFold(string(arg), word)
}
