package memcached

import (
	"bytes"
	"errors"
	"strings"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/replication/access"
)

// logIn is memcached's text protocol authentication: a storage command whose value is "USER
// SECRET". It executes every command of a client that is not authenticated.
func logIn(s *session, q *request) (string, error) {
	if q.on == nil || !q.hasValue {
		err := s.caller.Allow(frontend.User)
		if err == nil { // the command was parsed with the limits of an unauthenticated client
			err = access.ErrUnauthenticated
		}
		return "", err
	}
	user, secret, _ := strings.Cut(string(q.value), " ")
	delay, err := s.caller.LogIn(user, secret)
	if errors.Is(err, access.ErrUnauthenticated) {
		s.Pause(delay)
		err = errWrongPass
	}
	return "STORED", err
}

// isLogin reports whether the first command of a client that already has access is a login. Such a
// client has a token although it has a certificate, or although users are not enabled yet. Its
// token must not be stored as a value.
func (s *session) isLogin(q *request) bool {
	if q.command != commands["set"] || len(q.value) > maxPasswordBytes {
		return false
	}
	user, token, _ := bytes.Cut(q.value, []byte(" "))
	return access.CheckToken(string(token)) == nil && s.caller.Expects(string(user), string(token))
}

// need returns what the caller needs for the request.
func (q *request) need() frontend.Need {
	if q.name == "stats" && len(q.words) > 0 && string(q.words[0]) == "reset" {
		return frontend.Admin
	}
	return q.needs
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
	for _, key := range q.keys {
		if !scope.Allows(q.needs.Rights(), key) {
			return false
		}
	}
	return len(q.keys) > 0
}

// CountAuthorized runs for every pipeline, so it calls authorize only for the requests that scope
// does not clearly allow.
func (s *session) CountAuthorized(reqs []request, scope access.Scope) (n int, refusal error) {
	for i := range reqs {
		if q := &reqs[i]; scope.AllowsAll() && q.needs != 0 || q.isWithin(&scope) {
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
	name := q.name
	if q.needs != frontend.Admin { // the subcommand has selected the rule
		name += " " + string(q.words[0])
	}
	s.caller.Audit(name, result)
}
