package redis

import (
	"bytes"
	"maps"
	"slices"
)

// serverCommands are the commands about the server. command.go describes the fields of an entry.
var serverCommands = []command{
	{name: "info", arity: -1, rule: anyUser, do: info},
	{name: "config", arity: -2, rule: anyUser, do: config},
	{name: "command", arity: -1, rule: anyUser, do: describeCommands},
	{name: "scan", arity: -2, flags: lists, rule: scanRule, do: scan},
	{name: "keys", arity: 2, flags: lists, rule: keysRule, do: listKeys},
	{name: "dbsize", arity: 1, flags: lists, rule: dbsizeRule, do: countKeys},
	{name: "flushdb", arity: -1, flags: writes, rule: adminOnly, do: flushKeys},
	{name: "flushall", arity: -1, flags: writes, rule: adminOnly, do: flushKeys},
}

// mode returns the server mode that INFO and HELLO report. describe (cmd_cluster.go) returns
// neither a layout nor an error on a standalone node.
func (d *Server) mode() string {
	if c, err := d.describe(); err != nil || c != nil {
		return "cluster"
	}
	return "standalone"
}

// config implements CONFIG, of which only the subcommand GET is supported.
func config(s *session, r request) error {
	if !is(r.args[1], "get") {
		return refuse("ERR CONFIG %.128s is not supported: use the settings of kvd serve",
			bytes.ToUpper(r.args[1]))
	}
	if len(r.args) < 3 {
		return wrongNumber("config|get")
	}

	var found [][2]string
	for _, setting := range s.server.settings() {
		if slices.ContainsFunc(r.args[2:], func(pattern []byte) bool {
			return matches(bytes.ToLower(pattern), []byte(setting[0]))
		}) {
			found = append(found, setting)
		}
	}

	s.Map(len(found))
	for _, setting := range found {
		s.Text(setting[0])
		s.Text(setting[1])
	}
	return nil
}

// describeCommands implements COMMAND and its subcommands.
func describeCommands(s *session, r request) error {
	names := slices.Sorted(maps.Keys(commands))
	if len(r.args) == 1 {
		s.Array(len(names))
		for _, name := range names {
			s.describe(commands[name])
		}
		return nil
	}

	switch {
	case is(r.args[1], "count") && len(r.args) == 2:
		s.Int(int64(len(names)))

	case is(r.args[1], "docs"):
		s.Map(0)

	case is(r.args[1], "list") && len(r.args) == 2:
		s.Array(len(names))
		for _, name := range names {
			s.Text(name)
		}

	case is(r.args[1], "info"):
		s.Array(len(r.args) - 2)
		for _, name := range r.args[2:] {
			s.describe(commands[string(bytes.ToLower(name))])
		}

	case is(r.args[1], "getkeys") && len(r.args) > 2:
		c, err := find(r.args[2:])
		if err != nil {
			return err
		}
		c.keys.arrange(r.args[2:]) // makes the keys adjacent
		keys := c.keys.of(r.args[2:])
		if len(keys) == 0 {
			return replyError("ERR The command has no key arguments")
		}
		s.Array(len(keys))
		for _, k := range keys {
			s.Bulk(k)
		}

	default:
		return refuse("ERR unknown subcommand '%.128s'. Try COMMAND HELP.", r.args[1])
	}

	return nil
}

// describe writes the COMMAND INFO entry of c. Clients mainly use it to find the key arguments.
func (s *session) describe(c *command) {
	if c == nil {
		s.NullArray()
		return
	}

	kind := "readonly"
	if c.flags&writes != 0 {
		kind = "write"
	}

	s.Array(6)
	s.Text(c.name)
	s.Int(int64(c.arity))
	keys := c.keys
	if keys.isCounted { // clients ask COMMAND GETKEYS
		keys.first = 0
		keys.last = 0
		keys.step = 0
		s.Set(2)
		s.Status("movablekeys")
	} else {
		s.Set(1)
	}

	s.Status(kind)
	s.Int(int64(keys.first))
	s.Int(int64(keys.last))
	s.Int(int64(keys.step))
}
