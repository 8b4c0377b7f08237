package memcached

import (
	"bytes"
	"errors"
	"strings"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/replication/access"
)

// This file authenticates clients and checks their rights. The binary protocol logs in with SASL
// (saslLogIn). The text protocol has no login command: a client sends a storage command whose value
// is "USER SECRET". What happens to such a command depends on the state of the client:
//
//   - If the client has no access yet, every storage command is a login; see logIn.
//   - A client also has access without a login, if it has a certificate or the server requires no
//     authentication. Its storage commands are data, unless the value looks like credentials
//     (isLogin). divertLogin (session.go) then replaces the command with loginCommand or, if the
//     client has already sent a command with keys, with lateLoginCommand.
//
// All logins end in checkSecret. Each command also has a frontend.Need, which says who may run it:
// for example any client (Nothing), any authenticated one (User), or an administrator (Admin).

// logIn handles a command of a client that is not authenticated. It treats a text storage command
// as a login, and refuses any other. Commands that need no authentication, such as those of SASL,
// do not reach it.
func logIn(s *session, q *request) (*reply, error) {
	if !q.isTextStorage() {
		// Commands are parsed before they run, and the client may have gained access in between.
		// The command is still refused, because it was parsed with the limits of an unauthenticated
		// client, such as maxPasswordBytes for a value (reader.go).
		err := s.caller.Allow(frontend.User)
		if err == nil {
			err = access.ErrUnauthenticated
		}
		return nil, err
	}
	return textLogIn(s, q)
}

func textLogIn(s *session, q *request) (*reply, error) {
	user, secret, _ := strings.Cut(string(q.value), " ")
	return &reply{word: "STORED"}, s.checkSecret(user, secret)
}

// isTextStorage reports whether q is a storage command, such as set, of the text protocol. The
// field server is nil for a command on keys, and is set for any other, such as stats.
func (q *request) isTextStorage() bool {
	return q.server == nil && q.protocol == textProtocol && q.isStorage()
}

// checkSecret logs the client in. It delays a failure.
//
// If the server has neither a shared secret nor users enabled, every client has access. Credentials
// then succeed without effect, except for the valid token of a user, which does log that user in.
// Caller.Expects is false in exactly the case that has no effect.
func (s *session) checkSecret(user, secret string) error {
	if s.caller.IsAuthenticated() && !s.caller.Expects(user, secret) {
		return nil // a client with credentials can use a memcached server that requires none
	}
	delay, err := s.caller.LogIn(user, secret)
	if errors.Is(err, access.ErrUnauthenticated) {
		s.Pause(delay)
		return errWrongPass
	}
	return err
}

const saslMechanism = "PLAIN"

var (
	saslListCommand = constantCommand(frontend.Nothing, reply{data: saslMechanism})
	saslAuthCommand = &serverCommand{needs: frontend.Nothing, do: saslLogIn}
)

// saslLogIn is the authentication of the binary protocol. The key names the mechanism, and the
// value is "identity NUL user NUL secret" (RFC 4616).
func saslLogIn(s *session, q *request) (*reply, error) {
	if len(q.words) == 0 || string(q.words[0]) != saslMechanism {
		return nil, errMechanism
	}
	identity, rest, _ := strings.Cut(string(q.value[:min(len(q.value), maxPasswordBytes)]), "\x00")
	user, secret, _ := strings.Cut(rest, "\x00")
	if identity != "" && identity != user { // a user cannot act as another one
		secret = "" // makes the login fail
	}
	return &reply{data: "Authenticated"}, s.checkSecret(user, secret)
}

// isLogin reports whether a command of a client that already has access has the form of a login,
// even of one that would fail. Such a client has a certificate, has logged in before, or is
// configured with a user's token although the server does not require one yet. Its secret must not
// be stored as a value.
func (s *session) isLogin(q *request) bool {
	if !q.isTextStorage() || len(q.value) > maxPasswordBytes {
		return false
	}
	user, secret, _ := bytes.Cut(q.value, []byte(" "))
	// "Bearer TOKEN" is data: an application may cache the Authorization header of an HTTP request.
	return string(user) != "Bearer" && s.caller.ResemblesSecret(bytes.TrimSpace(secret))
}

var (
	loginCommand = &serverCommand{needs: frontend.Nothing, do: textLogIn}
	// lateLoginCommand refuses a login that follows a command with keys. Such a client may really
	// want to store the value, and would take the reply STORED of a login to mean that it has.
	lateLoginCommand = refused(errLateLogin)
)

// need returns the access that the request requires. For a command on keys, that depends on what it
// does with them. "stats reset" requires more than the other forms of stats.
func (q *request) need() frontend.Need {
	switch {
	case q.server == nil:
		return q.rights()
	case q.server.name == "stats" && len(q.words) > 0 && string(q.words[0]) == "reset":
		return frontend.Admin
	}
	return q.server.needs
}

// authorize checks a request and all of its keys, so a command is denied as a whole.
func (s *session) authorize(q *request) error {
	need := q.need()
	err := s.caller.Allow(need)
	for i := 0; i < len(q.keys) && err == nil; i++ {
		err = s.caller.AllowKey(need, q.keys[i])
	}
	return err
}

// isWithin reports whether the request has keys, and scope allows all of them.
func (q *request) isWithin(scope *access.Scope) bool {
	rights := q.need().Rights()
	for _, key := range q.keys {
		if !scope.Allows(rights, key) {
			return false
		}
	}
	return len(q.keys) > 0
}

// CountAuthorized returns how many requests at the start of reqs are allowed, and why the next one
// is not. scope is a summary of the caller's current rights, from frontend.Caller.Scope, which is
// cheap to test. CountAuthorized runs for every pipeline, so it calls authorize, which has the last
// word and gives the reason, only for the requests that scope does not allow.
func (s *session) CountAuthorized(reqs []request, scope access.Scope) (n int, refusal error) {
	for i := range reqs {
		if q := &reqs[i]; (scope.AllowsAll() && q.server == nil) || q.isWithin(&scope) {
			continue
		}
		if err := s.authorize(&reqs[i]); err != nil {
			return i, err
		}
	}
	return len(reqs), nil
}

// audit records the result of a request if it is administrative.
func (s *session) audit(q *request, result error) {
	if q.need() != frontend.Admin {
		return
	}
	name := q.server.name
	if q.server.needs != frontend.Admin { // only the subcommand is administrative: "stats reset"
		name += " " + string(q.words[0])
	}
	s.caller.Audit(name, result)
}
