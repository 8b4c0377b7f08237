package redis

import (
	"bytes"
	"errors"
	"fmt"
	"slices"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/memory"
	"kvd/cmd/kvd/internal/script"
	"kvd/lsm/budget"
	"kvd/replication/client"
	"kvd/replication/wire"
)

var scriptCommands = []command{
	{name: "eval", arity: -3, keys: listed, flags: writes | atomicWrite | scripted,
		rule: canUpdate, prepare: cacheScript, on: eval},
	{name: "eval_ro", arity: -3, keys: listed, flags: scripted,
		rule: canRead, prepare: cacheScript, on: eval},
	{name: "evalsha", arity: -3, keys: listed, flags: writes | atomicWrite | scripted,
		rule: canUpdate, prepare: resolveHash("eval"), on: unknownHash},
	{name: "evalsha_ro", arity: -3, keys: listed, flags: scripted,
		rule: canRead, prepare: resolveHash("eval_ro"), on: unknownHash},
	{name: "script", arity: -2, rule: scriptRule, do: scriptCommand},
	{name: "function", arity: -2, rule: anyUser, do: functionCommand},
}

// scripts belongs to the process, because a member also runs the scripts that other members send,
// even if it has no Redis front end itself.
var scripts = script.NewEngine(script.DefaultLimits)

// LimitScripts sizes the script cache of the process for its memory budget.
func LimitScripts(m *budget.Memory) { scripts.SetMaxBytes(cacheBytes(m.Limit())) }

// cacheScript makes a script available to EVALSHA on the node of the connection.
func cacheScript(r *request) {
	_, _ = scripts.Add(r.args[1]) // eval reports the error
	r.command = prepared(r.command)
}

// prepared returns c without its function prepare, which each step of a pipeline would call again.
func prepared(c *command) *command {
	plain := *c
	plain.prepare = nil
	return &plain
}

// resolveHash returns the prepare function of EVALSHA or EVALSHA_RO. The command may run on another
// node, which has its own cache. The function therefore replaces the request by the named command
// with the text of the script. If the script is not cached, the request stays, and runs
// unknownHash.
func resolveHash(name string) func(r *request) {
	return func(r *request) {
		if s := scripts.Find(bytes.ToLower(r.args[1])); s != nil {
			args := slices.Clone(r.args)
			args[0] = []byte(name)
			args[1] = s.Text
			*r = request{prepared(commands[name]), args}
		}
	}
}

// appendDatabase adds the selected database to the request of a script, as a last argument of one
// byte. It thus stays with the request in a transaction and on the way to the leader.
func (r *request) appendDatabase(db frontend.Database) {
	r.args = append(slices.Clip(r.args), []byte{byte(db)})
}

// mayUseOtherKeys reports whether a script may access a key that is not among its KEYS.
func (r *request) mayUseOtherKeys() bool {
	if r.name != "eval" && r.name != "eval_ro" {
		return false // see unknownHash
	}
	s, err := scripts.Add(r.args[1])
	if err != nil {
		return false
	}

	calls, ok := s.Calls()
	return !ok || slices.ContainsFunc(calls, func(call script.Call) bool {
		c := commands[call.Command]
		switch {
		case c == nil: // the call fails
			return false
		case c.name == "select" || c.name == "copy" || c.flags&lists != 0: // see request.qualify
			return true
		case c.keys.last < 0:
			return !call.HasOnlyKeys
		}
		return call.Keys < c.keys.last
	})
}

func unknownHash(*call) error { return errNoSuchScript }

// eval runs a script as one step of its transaction. A step is kept or discarded as a whole. The
// script's own error is a reply, not a failure of the step, so the writes before it remain, as in
// Redis.
func eval(c *call) error {
	db, keys, args, err := parseEval(c.args)
	if err != nil {
		return err
	}

	s, err := scripts.Add(c.args[1])
	switch {
	case err != nil:
		return scriptError(err)
	case s.HasShebang && !s.NoWrites && c.flags&writes == 0:
		return replyError("ERR Can not execute a script with write flag using *_ro command.")
	}

	c.edited = nil // the script may share these strings with other keys; see edited.go
	c.Meter.Data -= prepaidBytes(args)
	host := newScriptHost(c, db, c.flags&writes != 0 && !s.NoWrites)
	// A native transaction is one of a standalone node, and holds the store's lock.
	isLocked := frontend.IsNative(c.Txn)
	err = scripts.Run(script.Invocation{Script: s, Keys: keys, Args: args, Host: host,
		Reply: c.Writer, Usage: &c.scriptUsage, IsLocked: isLocked,
		MayBlock: c.scriptMayBlock, Meter: c.Meter})
	if err == nil {
		err = host.finish()
	}

	c.hits += host.inner.hits
	c.misses += host.inner.misses
	c.workBytes = host.inner.workBytes
	return scriptError(err)
}

// prepaidBytes returns the memory that the connection's input buffer has already reserved for
// copies of args. A script reserves memory for its copies itself, so eval subtracts this amount. A
// script that runs at a partition leader has no connection, and nothing is prepaid there.
// prepaidBytes cannot tell where it runs, so it counts only arguments that are too large to be sent
// to a leader.
func prepaidBytes(args [][]byte) (bytes int) {
	for _, a := range args {
		if len(a) > wire.MaxInvokeBytes {
			bytes += memory.WriteCopies * len(a)
		}
	}
	return bytes
}

// parseEval returns the database that appendDatabase has added, and KEYS and ARGV as the client has
// sent them. The keys in the request have the prefix of their database (database.go), which it
// removes.
func parseEval(all [][]byte) (db frontend.Database, keys, args [][]byte, err error) {
	last := all[len(all)-1]
	if len(all) < 4 || len(last) != 1 || last[0] >= frontend.Databases {
		return 0, nil, nil, errNoDatabase
	}

	db = frontend.Database(last[0])
	args = all[3 : len(all)-1]
	n, err := parseInt(all[2])
	switch {
	case err != nil:
		return 0, nil, nil, err
	case n < 0:
		return 0, nil, nil, replyError("ERR Number of keys can't be negative")
	case n > int64(len(args)):
		return 0, nil, nil, replyError("ERR Number of keys can't be greater than number of args")
	}

	keys = make([][]byte, n)
	for i := range keys {
		if db != 0 && !db.Contains(args[i]) {
			return 0, nil, nil, errNoDatabase
		}
		keys[i] = db.ClientKey(args[i])
	}
	return db, keys, args[n:], nil
}

// scriptError converts an error of package script.
func scriptError(err error) error {
	if e, ok := errors.AsType[script.Error](err); ok {
		return replyError(e)
	}
	if e, ok := errors.AsType[script.LimitError](err); ok {
		return limitError(e)
	}
	if err == script.ErrBusy {
		return fmt.Errorf("%w: %w", client.ErrOverloaded, err)
	}
	return err
}

// errScriptConflict ends the attempts to run a script without the lock.
var errScriptConflict = errors.New("the keys of the script have changed while it ran")

// finishSlowScript continues a batch of a standalone node that has failed with script.ErrSlow. A
// script normally runs under the store's lock, and gives up with that error instead of delaying all
// other writes for long.
//
// finishSlowScript runs the first command, or the whole MULTI, in up to three ways:
//
//  1. Without the lock. The commit then depends on the keys that were read being unchanged.
//  2. After a conflict, under the lock with a larger budget, where it cannot conflict again. A
//     script that has proved to be slow skips this, and keeps retrying without the lock.
//  3. If the script exceeds that budget too, without the lock again.
func (b *batch) finishSlowScript() error {
	if !b.isTransaction {
		b.reqs = b.reqs[:1]
	}

	unlocked := b.needs()
	unlocked.IsSlow = true
	hasRun := false
	err := b.server.executor.Transact(b.ctx, unlocked, func(t frontend.Txn) error {
		// Transact calls this function again if the commit has had a conflict.
		if hasRun && !b.call.scriptUsage.IsSlow() {
			return errScriptConflict
		}
		err := b.attempt(t)
		hasRun = b.meter.Err() == nil // a repeat with more memory does not indicate a conflict
		return err
	})

	if err != errScriptConflict {
		return err
	}

	b.call.scriptMayBlock = true
	err = b.server.executor.Transact(b.ctx, b.needs(), b.attempt)
	b.call.scriptMayBlock = false
	if err != script.ErrSlow {
		return err
	}
	return b.server.executor.Transact(b.ctx, unlocked, b.attempt)
}

var scriptHelp = []string{
	"SCRIPT <subcommand> [<arg> ...]. Subcommands are:",
	"EXISTS <sha1> [<sha1> ...]: report which scripts this node has cached.",
	"FLUSH [ASYNC|SYNC]: empty the script cache of this node.",
	"KILL: abort the slow scripts that run on this node.",
	"LOAD <script>: cache a script without running it.",
}

func scriptCommand(s *session, r request) error {
	switch what, args := r.args[1], r.args[2:]; {
	case is(what, "load") && len(args) == 1:
		var loaded *script.Script
		err := s.meter.Retry(s.server.Context, func() (err error) {
			loaded, err = scripts.Load(args[0], &s.meter)
			return err
		})
		if err != nil {
			return scriptError(err)
		}
		s.Text(loaded.Hash)

	case is(what, "exists") && len(args) > 0:
		s.Array(len(args))
		for _, hash := range args {
			s.Int(map[bool]int64{true: 1}[scripts.Find(bytes.ToLower(hash)) != nil])
		}

	case is(what, "flush"):
		if !isFlushSyntax(args) {
			return replyError("ERR SCRIPT FLUSH only support SYNC|ASYNC option")
		}
		scripts.Flush()
		s.Status("OK")

	case is(what, "kill") && len(args) == 0:
		if !scripts.Kill() {
			return replyError("NOTBUSY No scripts in execution right now.")
		}
		s.Status("OK")

	case is(what, "help") && len(args) == 0:
		s.Array(len(scriptHelp))
		for _, line := range scriptHelp {
			s.Status(line)
		}

	default:
		return refuse("ERR unknown subcommand or wrong number of arguments for '%s'. "+
			"Try SCRIPT HELP.", what)
	}

	return nil
}

const errNoFunctions replyError = "ERR Redis functions are not supported: use EVAL"

// functionCommand implements FUNCTION for a server that has no functions.
func functionCommand(s *session, r request) error {
	switch {
	case is(r.args[1], "flush"):
		s.Status("OK")
	case is(r.args[1], "list"):
		s.Array(0)
	default:
		return errNoFunctions
	}
	return nil
}
