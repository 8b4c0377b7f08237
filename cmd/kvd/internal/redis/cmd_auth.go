package redis

import (
	"bytes"
	"cmp"
	"errors"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/replication/access"
)

// Commands that authenticate a client. HELLO and RESET are in cmd_connection.go.
var authCommands = []command{
	{name: "auth", arity: -2, flags: unqueued, rule: anyone, do: replyInExec(auth)},
	{name: "acl", arity: -2, rule: anyUser, do: aclCommand},
}

// replyInExec makes a login after MULTI reply QUEUED, and adds its result to the reply to EXEC, as
// in Redis. The login itself takes effect at once, because the commands of a transaction are
// authorized together, and those after it must not run with the rights of the previous user.
func replyInExec(do func(*session, request) error) func(*session, request) error {
	return func(s *session, r request) error {
		start := len(s.Out)
		result := do(s, r)
		if !s.multi.isOpen {
			return result
		}
		reply := bytes.Clone(s.Out[start:])
		s.Out = s.Out[:start]
		replay := func(s *session, _ request) error {
			s.Out = append(s.Out, reply...)
			return result
		}
		return s.queue(request{&command{name: r.name, rule: anyone, do: replay}, r.args[:1]})
	}
}

func auth(s *session, r request) error {
	var user string
	switch len(r.args) {
	case 2: // AUTH password, for the default user
	case 3: // AUTH user password
		user = string(r.args[1])
	default:
		return errSyntax
	}

	secret := string(r.args[len(r.args)-1])
	if !s.caller.Expects(user, secret) {
		return replyError("ERR AUTH <password> called without any password configured for the " +
			"default user. Are you sure your configuration is correct?")
	}
	if err := s.logIn(user, secret); err != nil {
		return err
	}
	s.Status("OK")
	return nil
}

// logIn authenticates the client. An empty user name means "default", because URLs of the form
// redis://:password@host produce one.
func (s *session) logIn(user, secret string) error {
	if (user == "" || user == frontend.DefaultUser) && !s.caller.Expects(user, secret) {
		return nil // as in Redis, a user without a password accepts any password
	}
	delay, err := s.caller.LogIn(user, secret)
	if errors.Is(err, access.ErrUnauthenticated) {
		s.Pause(delay) // AUTH and HELLO never run on an event loop
		return errWrongPass
	}
	return err
}

func (s *session) userName() string { return cmp.Or(s.caller.Name(), frontend.DefaultUser) }

func aclCommand(s *session, r request) error {
	switch {
	case !is(r.args[1], "whoami"):
		return refuse("ERR unknown subcommand '%s': only ACL WHOAMI is supported; manage "+
			"users with 'kvd user'", r.args[1])
	case len(r.args) != 2:
		return wrongNumber("acl|whoami")
	}
	s.Text(s.userName())
	return nil
}
