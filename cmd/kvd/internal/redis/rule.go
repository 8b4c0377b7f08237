package redis

import (
	"bytes"
	"errors"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/replication/access"
)

// rule states what a caller needs for a command. The zero value denies the command to everyone.
type rule struct {
	need frontend.Need
	// byArgs replaces need if the arguments matter. For a command with keys, first applies to the
	// first key and rest to the others.
	byArgs func(args [][]byte) (first, rest frontend.Need)
	// pattern is set for a command that lists keys. The need then applies to all keys that begin
	// with the literal prefix of the pattern.
	pattern func(args [][]byte) ([]byte, error)
	// ignoresStale is set only for MULTI. It admits the command even while the node's list of users
	// may be outdated (access.ErrStale). If MULTI were refused for that reason, the list might be
	// current again for the commands that follow it in a pipeline. They would then run outside a
	// transaction.
	ignoresStale bool
}

// The rules of the command table. A command that reveals or tests the old value also needs the
// right to read, so canUpdate is the usual rule for a write.
var (
	anyone    = rule{need: frontend.Nothing}
	anyUser   = rule{need: frontend.User}
	adminOnly = rule{need: frontend.Admin}
	canRead   = rule{need: frontend.Read}
	canWrite  = rule{need: frontend.Write}
	canUpdate = rule{need: frontend.ReadWrite}

	multiRule  = rule{need: frontend.User, ignoresStale: true}
	setRule    = writeUnless(func(args [][]byte) bool { return testsValue(args[3:]) })
	delExRule  = writeUnless(func(args [][]byte) bool { return len(args) > 2 })
	msetExRule = writeUnless(func(args [][]byte) bool {
		_, last := counted.span(args) // the index of the last key; the options follow its value
		return testsValue(args[min(last+1, len(args)):])
	})
	renameRule = rule{byArgs: func([][]byte) (from, to frontend.Need) {
		return frontend.ReadWrite, frontend.Write
	}}
	storeRule = rule{byArgs: func([][]byte) (target, inputs frontend.Need) {
		return frontend.Write, frontend.Read
	}}
	copyRule = rule{byArgs: func(args [][]byte) (from, to frontend.Need) {
		for _, option := range args[3:] {
			if is(option, "replace") {
				return frontend.Read, frontend.Write
			}
		}
		// Without REPLACE, the reply reveals whether the destination exists.
		return frontend.Read, frontend.ReadWrite
	}}
	scriptRule = rule{byArgs: func(args [][]byte) (need, _ frontend.Need) {
		if is(args[1], "flush") || is(args[1], "kill") { // they affect all clients
			return frontend.Admin, frontend.Admin
		}
		return frontend.User, frontend.User
	}}

	dbsizeRule = listing(func([][]byte) ([]byte, error) { return nil, nil })
	keysRule   = listing(func(args [][]byte) ([]byte, error) { return args[1], nil })
	scanRule   = listing(func(args [][]byte) ([]byte, error) {
		o, err := parseScan("scan", args[1], args[2:])
		return o.pattern, err
	})
)

func (r *rule) isDeclared() bool { return r.need != 0 || r.byArgs != nil }

func listing(pattern func(args [][]byte) ([]byte, error)) rule {
	return rule{need: frontend.Read, pattern: pattern}
}

// writeUnless returns the rule of a command that needs only the right to write, unless the function
// reads reports that its arguments make it read too. It then needs both rights.
func writeUnless(reads func(args [][]byte) bool) rule {
	return rule{byArgs: func(args [][]byte) (first, rest frontend.Need) {
		if reads(args) {
			return frontend.ReadWrite, frontend.ReadWrite
		}
		return frontend.Write, frontend.Write
	}}
}

// testsValue reports whether the options of SET may test or return the old value. It assumes so for
// every option except those of the expiry, so that a new option is safe by default.
func testsValue(options [][]byte) bool {
	for i := 0; i < len(options); i++ {
		// An option with a time unit, such as EX, is followed by its number.
		if unitOf(options[i]).size > 0 {
			i++
		} else if !is(options[i], "keepttl") {
			return true
		}
	}
	return false
}

// needs returns what the caller needs for the first key of the request, and for the others.
func (r *request) needs() (first, rest frontend.Need) {
	if r.rule.byArgs != nil {
		return r.rule.byArgs(r.args)
	}
	return r.rule.need, r.rule.need
}

// authorize returns the error reply for a request that the caller may not execute now. It checks
// all keys, so a command is denied as a whole. Every request is checked here or by CountAuthorized
// before it is executed. A command that then uses any other key fails; see call.key in command.go.
func (s *session) authorize(r *request) error {
	need, rest := r.needs()
	err := s.caller.Allow(need)
	if err != nil && !(r.rule.ignoresStale && errors.Is(err, access.ErrStale)) {
		return denial(err, replyError("NOPERM User "+s.userName()+
			" has no permissions to run the '"+r.name+"' command"))
	}

	if r.rule.pattern != nil {
		pattern, err := r.rule.pattern(r.args)
		if err != nil {
			return nil // the command reports the same error, and lists nothing
		}
		return s.authorizeListing(pattern)
	}

	first, last := r.keys.span(r.args)
	for i := first; i <= last; i += r.keys.step {
		if err := s.caller.AllowKey(need, r.args[i]); err != nil {
			return denial(err, errNoKeyPermission)
		}
		need = rest
	}
	return nil
}

func (s *session) authorizeListing(pattern []byte) error {
	prefix := s.database().StoredKey(literalPrefix(pattern))
	return denial(s.caller.AllowListing(prefix), errNoListPermission)
}

// CountAuthorized returns how many requests at the start of reqs are allowed, and why the next one
// is not. It runs for every pipeline, so it first consults scope, a snapshot of the caller's rights
// on the keys with one prefix, which is cheap to test. The snapshot can only allow a request. Any
// request that it does not allow goes to authorize, which makes the full check.
func (s *session) CountAuthorized(reqs []request, scope access.Scope) (n int, refusal error) {
	for i := range reqs {
		switch r := &reqs[i]; {
		case scope.AllowsAll() && r.rule.isDeclared(): // allowed, whatever the keys
		case r.keys.isSingle() && r.rule.byArgs == nil &&
			scope.Allows(r.rule.need.Rights(), r.args[1]): // the common case: one allowed key
		case r.isWithin(&scope): // all keys are allowed
		default:
			if err := s.authorize(r); err != nil {
				return i, err
			}
		}
	}
	return len(reqs), nil
}

// isWithin reports whether the request has keys, and scope allows all of them.
func (r *request) isWithin(scope *access.Scope) bool {
	need, rest := r.needs()
	first, last := r.keys.span(r.args)
	for i := first; i <= last; i += r.keys.step {
		if !scope.Allows(need.Rights(), r.args[i]) {
			return false
		}
		need = rest
	}
	return first <= last
}

// authorizeTransaction checks a transaction again at EXEC, because the caller or its rights may
// have changed since the commands were queued.
func (s *session) authorizeTransaction(m *multi) error {
	for _, w := range m.watched {
		if err := s.caller.AllowKey(frontend.Read, w.key[len(s.server.prefix):]); err != nil {
			return denial(err, errNoKeyPermission)
		}
	}

	// A listing is checked against the database that the commands before it will have selected. m
	// is a copy of the transaction, and EXEC has already cleared s.multi. noteSelect records each
	// SELECT in s.multi, where s.database finds it. That record is removed at the end, because no
	// SELECT has been executed yet.
	defer func() { s.multi.hasSelect = false }()
	scope := s.caller.Scope()
	for i := range m.reqs {
		if _, err := s.CountAuthorized(m.reqs[i:i+1], scope); err != nil {
			s.audit(&m.reqs[i], err)
			return err
		}
		s.multi.noteSelect(&m.reqs[i])
	}
	return nil
}

// deniedError is the reply to a failed check. It keeps the cause for the audit log.
type deniedError struct {
	replyError
	cause error
}

func (e deniedError) Unwrap() []error { return []error{e.replyError, e.cause} }

// denial returns the reply for the result of a check. noPermission is the reply to a known user.
func denial(err error, noPermission replyError) error {
	switch {
	case err == nil, errors.Is(err, access.ErrStale):
		return err
	case errors.Is(err, access.ErrUnauthenticated):
		return deniedError{errNoAuth, err}
	}
	return deniedError{noPermission, err}
}

// audit records the result of a request if it is administrative.
func (s *session) audit(r *request, result error) {
	if need, _ := r.needs(); need != frontend.Admin {
		return
	}
	name := r.name
	if r.rule.byArgs != nil { // the subcommand has selected the rule
		name += " " + string(bytes.ToLower(r.args[1]))
	}
	s.caller.Audit(name, result, "database", int(s.database()))
}
