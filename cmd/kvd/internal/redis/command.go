package redis

import (
	"bytes"
	"strings"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/redis/resp"
	"kvd/cmd/kvd/internal/script"
)

// call is one execution of a key command, with its transaction and reply writer. It may be repeated
// from the beginning if the transaction is retried.
//
// A key command is one that runs in a transaction; see command. A batch (batch.go) is the pipelined
// key commands, or the MULTI, that it belongs to.
type call struct {
	frontend.Metered
	*resp.Writer
	request
	prefix []byte             // the bucket prefix
	keyBuf []byte             // backing memory for key
	user   frontend.Principal // set only for a script

	hits, misses   int          // lookups of keys by the batch, for INFO
	workBytes      int64        // of the batch; see maxWorkBytes
	opened         openedSet    // the decoded collections of the MULTI, the script or the command
	scriptUsage    script.Usage // of the batch's scripts
	scriptMayBlock bool         // see script.Invocation.MayBlock

	edited      map[string][]byte // by key, the strings that may change in place; see edited.go
	isPipelined bool              // the command is not part of a MULTI or a script

	// A command may access only the keys whose rights have been checked; see call.key.
	authorized *request // the request as it was checked
	nextKey    int      // the offset from the first key at which isAuthorized begins to search
}

// isSingleKey reports whether k is the same slice as the only key of the request. With it, most
// commands avoid the search in isAuthorized.
func (r *request) isSingleKey(k []byte) bool {
	return r.keys.isSingle() && len(k) > 0 && len(k) == len(r.args[1]) && &k[0] == &r.args[1][0]
}

// isAuthorized reports whether the command table declares k as a key of the request. Commands visit
// their keys in order, so the search continues at the previous match.
func (c *call) isAuthorized(k []byte) bool {
	r := c.authorized
	first, last := r.keys.span(r.args)
	for i := first; i <= last; i += r.keys.step {
		if bytes.Equal(r.args[first+c.nextKey], k) {
			return true
		}
		c.nextKey += r.keys.step
		if first+c.nextKey > last {
			c.nextKey = 0
		}
	}
	return false
}

// key returns k with the bucket prefix. The result is valid until the transaction ends. If k has
// not been authorized, the command fails, which discards its writes and its reply.
func (c *call) key(k []byte) []byte {
	if !c.authorized.isSingleKey(k) && !c.isAuthorized(k) {
		c.Fail(errUndeclaredKey)
	}
	at := len(c.keyBuf)
	c.keyBuf = append(append(c.keyBuf, c.prefix...), k...)
	return c.keyBuf[at:len(c.keyBuf):len(c.keyBuf)]
}

// command is an entry of the command table. It has exactly one of two implementations. A key
// command has on, which runs in a transaction of the store, possibly repeatedly and on another
// node. Any other command has do, which runs once in the session. Both write their reply, or return
// an error that replaces it.
type command struct {
	name  string
	arity int // number of arguments, including the name; -n means at least n
	flags flags
	keys  keys                               // which arguments are keys
	rule  rule                               // the rights that the caller needs; see rule.go
	on    func(c *call) error                // executes a command inside a transaction
	add   func(args [][]byte) (int64, error) // parses the delta of a pure increment; else nil
	do    func(s *session, r request) error  // executes a command that has no on function
	// prepare may replace a request by an equivalent one that does not depend on the state of this
	// node, because on may run on another node. It may be called more than once.
	prepare func(r *request)
}

// flags tell the executor how a command must be run; see batch.needs.
type flags uint16

const (
	writes flags = 1 << iota
	// loose commands may write unconditionally after a read in a non-linearizable bucket. They
	// only delete what they have read, or change its expiry.
	loose
	// atomicWrite commands must be atomic across all their keys.
	atomicWrite
	// buffered commands leave their changes in call.opened, which encodes and writes them later;
	// see opened.go.
	buffered
	// independent commands are internal ones whose keys need no common transaction.
	independent
	// linearizable commands require a linearizable bucket.
	linearizable
	// unqueued commands are executed immediately, even after MULTI.
	unqueued
	// scripted commands run a script, which may be slow and may access keys that are not declared.
	scripted
	// valueless commands read only whether their keys exist.
	valueless
	// plain commands usually need one request to the store for each key (see
	// frontend.TxnOptions.IsPlain), and are short enough for an event loop.
	plain
	// timed commands read the expiry time of their key. Read-only commands normally run with
	// IsPlain, even without the flag plain, but such a read does not fetch that time. This flag
	// turns IsPlain off.
	timed
	// isolated commands must read and write all their keys in one transaction.
	isolated
	// returning commands write, and reply with stored values.
	returning
	// lists marks the commands that visit the keys of a database, outside any transaction.
	lists
)

// keys locates the key arguments of a command: every step-th argument from first to last. A
// negative last counts from the end. The zero value means no keys.
type keys struct {
	first, last, step int
	isCounted         bool // the argument before first gives the number of keys; last is ignored
	// hasTarget means that the client sends one more key before the number of keys, as in
	// ZUNIONSTORE. See arrange.
	hasTarget bool
}

// The layouts of key arguments, each with an example.
var (
	one     = keys{first: 1, last: 1, step: 1}                   // GET key
	two     = keys{first: 1, last: 2, step: 1}                   // COPY key key
	all     = keys{first: 1, last: -1, step: 1}                  // DEL key ...
	pairs   = keys{first: 1, last: -1, step: 2}                  // MSET key value ...
	counted = keys{first: 2, last: -1, step: 2, isCounted: true} // MSETEX n key value ...
	listed  = keys{first: 3, last: -1, step: 1, isCounted: true} // EVAL script n key ...

	// ZUNION n key ...
	inputs = keys{first: 2, last: -1, step: 1, isCounted: true}
	// ZUNIONSTORE key n key ...
	targetAndInputs = keys{first: 2, last: -1, step: 1, isCounted: true, hasTarget: true}
)

// arrange swaps the target key and the number of keys, so that all keys are adjacent: "ZUNIONSTORE
// target 2 a b" becomes "ZUNIONSTORE 2 target a b". It must be called once, before span.
func (k *keys) arrange(args [][]byte) {
	if k.hasTarget {
		args[1], args[2] = args[2], args[1]
	}
}

// isSingle reports whether the first argument is the only key.
func (k *keys) isSingle() bool { return k.last == 1 }

// span returns the range of args in which every step-th argument is a key. If there are no keys,
// last is first-1.
func (k keys) span(args [][]byte) (first, last int) {
	if k.first == 0 {
		return 0, -1
	}
	last = k.last
	if last < 0 {
		last += len(args)
	}
	if k.isCounted {
		n, _ := parseInt(args[k.first-1]) // the command itself reports an invalid count
		last = k.first + int(min(max(n, 0), int64(len(args))))*k.step - 1
		if k.hasTarget {
			last++
		}
	}
	return k.first, min(last, len(args)-1)
}

// of returns the keys among the arguments. The result may share the memory of args.
func (k keys) of(args [][]byte) (found [][]byte) {
	first, last := k.span(args)
	if first == last {
		return args[first : first+1 : first+1]
	}
	for i := first; i <= last; i += k.step {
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
		moveCommands, hashCommands, setCommands, sortedSetCommands, rangeCommands, combineCommands,
		listCommands, dumpCommands, connectionCommands, serverCommands, multiCommands,
		scriptCommands, slotCommands, authCommands} {
		for i := range list {
			commands[list[i].name] = &list[i]
		}
	}
}

const longestName = 32

// find looks up the command that args[0] names, and checks its arity.
func find(args [][]byte) (*command, error) {
	var keyBuf [longestName]byte // for the name in lowercase, which is the key of the map commands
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
	case !c.accepts(len(args)):
		return nil, wrongNumber(c.name)
	}
	return c, nil
}

// accepts reports whether the command takes n arguments, including its name.
func (c *command) accepts(n int) bool { return n == c.arity || (c.arity <= 0 && n >= -c.arity) }

func wrongNumber(name string) error {
	return refuse("ERR wrong number of arguments for '%s' command", name)
}

func unknown(name string, args [][]byte) error {
	switch name {
	case "fcall", "fcall_ro":
		return errNoFunctions
	}
	var b strings.Builder
	for _, a := range args[1:] {
		if b.Len() >= maxQuotedBytes {
			break
		}
		b.WriteString("'" + string(a[:min(len(a), maxQuotedBytes-b.Len())]) + "' ")
	}
	return refuse("ERR unknown command '%s', with args beginning with: %s",
		args[0], b.String())
}

// is reports whether arg equals word, ignoring case.
func is(arg []byte, word string) bool {
	return len(arg) == len(word) && strings.EqualFold(string(arg), word)
}
