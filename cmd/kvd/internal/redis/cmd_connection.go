package redis

import (
	"bytes"
	"errors"
	"strconv"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/replication/access"
)

// Commands on the connection. A function in the field do runs once in the session, and one in the
// field on runs in a transaction. An unqueued command runs at once, even after MULTI. See
// command.go.
var connectionCommands = []command{
	{name: "hello", arity: -1, flags: unqueued, rule: anyone, do: replyInExec(hello)},
	{name: "quit", arity: -1, flags: unqueued, rule: anyone, do: quit},
	{name: "reset", arity: 1, flags: unqueued, rule: anyone, do: reset},
	{name: "select", arity: 2, rule: anyUser, do: selectDatabase},
	{name: "ping", arity: -1, rule: anyUser, on: ping},
	{name: "echo", arity: 2, rule: anyUser, on: echo},
	{name: "time", arity: 1, rule: anyUser, on: timeCommand},
	{name: "client", arity: -2, rule: anyUser, do: clientCommand},
}

// serverVersion is the Redis version that the server reports. Clients use it to detect features.
const serverVersion = "7.2.0"

func hello(s *session, r request) error {
	isV3 := s.V3
	options := r.args[1:]
	if len(options) > 0 {
		switch string(options[0]) {
		case "2":
			isV3 = false
		case "3":
			isV3 = true
		default:
			if _, err := parseInt(options[0]); err != nil {
				return replyError("ERR Protocol version is not an integer or out of range")
			}
			return replyError("NOPROTO unsupported protocol version")
		}
		options = options[1:]
	}

	var name []byte
	for len(options) > 0 {
		switch {
		case is(options[0], "auth") && len(options) > 2:
			if err := s.logIn(string(options[1]), string(options[2])); err != nil {
				return err
			}
			options = options[3:]
		case is(options[0], "setname") && len(options) > 1:
			if !isName(options[1]) {
				return errClientName
			}
			name = bytes.Clone(options[1])
			options = options[2:]
		default:
			return refuse("ERR Syntax error in HELLO option '%s'", options[0])
		}
	}

	if err := s.caller.Allow(frontend.User); errors.Is(err, access.ErrStale) {
		return err
	} else if err != nil {
		return replyError("NOAUTH HELLO must be called with the client already authenticated, " +
			"otherwise the HELLO <proto> AUTH <user> <pass> option can be used to authenticate " +
			"the client and select the RESP protocol version at the same time")
	}

	s.V3 = isV3
	if name != nil {
		s.name = name
	}

	s.Map(7)
	s.Text("server")
	s.Text("redis")
	s.Text("version")
	s.Text(serverVersion)
	s.Text("proto")
	s.Int(map[bool]int64{false: 2, true: 3}[s.V3])
	s.Text("id")
	s.Int(s.ID)
	s.Text("mode")
	s.Text(s.server.mode())
	s.Text("role")
	s.Text("master")
	s.Text("modules")
	s.Array(0)
	return nil
}

func quit(s *session, _ request) error {
	s.IsClosing = true
	s.Status("OK")
	return nil
}

func reset(s *session, _ request) error {
	s.multi = multi{}
	s.name = nil
	s.V3 = false
	s.db = 0
	s.caller.LogOut()
	s.Status("RESET")
	return nil
}

func ping(c *call) error {
	switch len(c.args) {
	case 1:
		c.Status("PONG")
	case 2:
		c.Bulk(c.args[1])
	default:
		return wrongNumber("ping")
	}
	return nil
}

func echo(c *call) error {
	c.Bulk(c.args[1])
	return nil
}

// timeCommand replies with the local clock, which is more precise than the store's. If the two
// differ by more than a second, it trusts the store's.
func timeCommand(c *call) error {
	now := time.UnixMilli(c.Now())
	if local := time.Now(); local.Sub(now).Abs() <= time.Second {
		now = local
	}
	c.Array(2)
	c.Text(strconv.FormatInt(now.Unix(), 10))
	c.Text(strconv.Itoa(now.Nanosecond() / 1000))
	return nil
}

const errClientName replyError = "ERR Client names cannot contain spaces, newlines or special " +
	"characters."

func isName(name []byte) bool {
	return len(name) <= 1024 &&
		!bytes.ContainsFunc(name, func(r rune) bool { return r < '!' || r > '~' })
}

func clientCommand(s *session, r request) error {
	what := string(bytes.ToLower(r.args[1]))
	want, isKnown := map[string]int{"id": 2, "getname": 2, "info": 2, "setname": 3, "setinfo": 4,
		"no-evict": 3, "no-touch": 3}[what]
	switch {
	case !isKnown:
		return refuse("ERR unknown subcommand '%s'. Try CLIENT HELP.", r.args[1])
	case len(r.args) != want:
		return wrongNumber("client|" + what)
	}

	switch what {
	case "id":
		s.Int(s.ID)
		return nil

	case "getname":
		if s.name == nil {
			s.Null()
			return nil
		}
		s.Bulk(s.name)
		return nil

	case "info":
		s.Text("id=" + strconv.FormatInt(s.ID, 10) + " addr=" + s.RemoteAddr().String() +
			" laddr=" + s.LocalAddr().String() + " name=" + string(s.name) +
			" db=" + strconv.Itoa(int(s.db)) + " user=" + s.userName() + "\n")
		return nil

	case "setname":
		if !isName(r.args[2]) {
			return errClientName
		}
		s.name = bytes.Clone(r.args[2])
	}
	s.Status("OK") // NO-EVICT, NO-TOUCH and SETINFO have no effect in kvd
	return nil
}
