package redis

import (
	"bytes"
	"sync"
)

// kvd has no Lua interpreter. However, clients use a few well-known scripts to release and extend
// locks, because Redis had no commands for that. lockscripts.go implements those scripts,
// and they run like any other command.

var scriptCommands = []command{
	{name: "eval", arity: -3, keys: listed, flags: writes | atomicWrite, rule: canUpdate, on: eval},
	{name: "evalsha", arity: -3, keys: listed, flags: writes | atomicWrite, rule: canUpdate,
		on: evalHash},
	{name: "script", arity: -2, rule: scriptRule, do: scriptCommand},
	{name: "function", arity: -2, rule: anyUser, do: functionCommand},
}

// loaded caches the scripts that clients have sent, by hash. All connections share it, because a
// hash means the same to all. It is cleared when full, and clients then send their scripts again.
var loaded scripts

type scripts struct {
	mu     sync.Mutex
	byHash map[string]script
}

func (l *scripts) find(hash string) (script, bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	s, ok := l.byHash[hash]
	return s, ok
}

// add recognizes and caches a script. It returns the script and its hash, for use with find.
func (l *scripts) add(text []byte) (s script, hash string, err error) {
	const longest = 2 << 10
	if len(text) > longest {
		return s, "", errNoScripts
	}
	hash = scriptHash(text)
	s, ok := l.find(hash)
	if ok {
		return s, hash, nil
	}
	if s, ok = locks[plainHash(string(text))]; !ok {
		return s, "", errNoScripts
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	const most = 1000
	if l.byHash == nil || len(l.byHash) == most {
		l.byHash = make(map[string]script)
	}
	l.byHash[hash] = s
	return s, hash, nil
}

func (l *scripts) forget() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.byHash = nil
}

func eval(c *call) error {
	s, _, err := loaded.add(c.args[1])
	if err != nil {
		return err
	}
	return s.run(c)
}

func evalHash(c *call) error {
	s, ok := loaded.find(string(bytes.ToLower(c.args[1])))
	if !ok {
		return errNoSuchScript
	}
	return s.run(c)
}

// run executes a script with the arguments of EVAL script numkeys key ... arg ...
func (s script) run(c *call) error {
	n, err := parseInt(c.args[2])
	rest := c.args[3:]
	switch {
	case err != nil:
		return err
	case n < 0:
		return replyError("ERR Number of keys can't be negative")
	case n > int64(len(rest)):
		return replyError("ERR Number of keys can't be greater than number of args")
	case n == 0 || len(rest)-int(n) < s.args:
		return refuse("ERR the script requires a key and %d argument(s)", s.args)
	}
	return s.do(c, rest[:n], rest[n:])
}

func scriptCommand(s *session, r request) error {
	switch {
	case is(r.args[1], "load") && len(r.args) == 3:
		_, hash, err := loaded.add(r.args[2])
		if err != nil {
			return err
		}
		s.Text(hash)
	case is(r.args[1], "exists") && len(r.args) > 2:
		s.Array(len(r.args) - 2)
		for _, hash := range r.args[2:] {
			_, ok := loaded.find(string(bytes.ToLower(hash)))
			s.Int(map[bool]int64{true: 1}[ok])
		}
	case is(r.args[1], "flush") && len(r.args) < 4:
		loaded.forget()
		s.Status("OK")
	default:
		return refuse("ERR unknown subcommand or wrong number of arguments for '%.128s'. "+
			"Try SCRIPT HELP.", r.args[1])
	}
	return nil
}

// functionCommand implements FUNCTION for a server that has no functions.
func functionCommand(s *session, r request) error {
	switch {
	case is(r.args[1], "flush"):
		s.Status("OK")
	case is(r.args[1], "list"):
		s.Array(0)
	default:
		return errNoScripts
	}
	return nil
}
