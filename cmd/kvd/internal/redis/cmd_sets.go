package redis

import (
	"bytes"

	"kvd/cmd/kvd/internal/hashpages"
)

// Commands on one set, and SMOVE. Package hashpages stores a set as a hash without values, so the
// calls of Each, Random and fields pass false for withValues. See command.go for the fields of this
// table. A command may write its reply before it checks for an error, because a returned error
// replaces the reply.
var setCommands = collectionCommands([]command{
	{name: "sadd", arity: -3, keys: one, flags: writes, rule: canUpdate, on: sadd},
	{name: "srem", arity: -3, keys: one, flags: writes, rule: canUpdate, on: srem},
	{name: "spop", arity: -2, keys: one, flags: writes | returning, rule: canUpdate, on: spop},
	{name: "smove", arity: 4, keys: two, flags: writes | isolated, rule: canUpdate, on: smove},
	{name: "scard", arity: 2, keys: one, rule: canRead, on: scard},
	{name: "sismember", arity: 3, keys: one, rule: canRead, on: sisMember},
	{name: "smismember", arity: -3, keys: one, rule: canRead, on: sisMember},
	{name: "smembers", arity: 2, keys: one, rule: canRead, on: smembers},
	{name: "srandmember", arity: -2, keys: one, rule: canRead, on: srandMember},
	{name: "sscan", arity: -3, keys: one, rule: canRead, on: scanFields(hashpages.SetKind)},
})

func (c *call) set(arg []byte) (hashpages.Hash, error) { return c.open(hashpages.SetKind, arg) }

func namesOf(fields []hashpages.Field) [][]byte {
	names := make([][]byte, len(fields))
	for i, f := range fields {
		names[i] = f.Name
	}
	return names
}

// addMembers adds names to a set. It writes nothing if the set has all of them, so that WATCH sees
// no change. Like Hash.Set, which it calls, it must be the last call on s.
func addMembers(s *hashpages.Hash, names [][]byte) (added int64, err error) {
	found, err := s.Values(names)
	var missing []hashpages.Field
	for i, value := range found {
		if value == nil {
			missing = append(missing, hashpages.Field{Name: names[i]})
		}
	}
	if len(missing) == 0 {
		return 0, err
	}
	return s.Set(missing...)
}

func sadd(c *call) error {
	s, err := c.set(c.args[1])
	if err != nil {
		return err
	}
	added, err := addMembers(&s, c.args[2:])
	c.Int(added)
	return err
}

func srem(c *call) error {
	s, err := c.set(c.args[1])
	if err != nil {
		return err
	}
	removed, err := s.Delete(c.args[2:])
	c.Int(removed)
	return err
}

func scard(c *call) error {
	s, err := c.set(c.args[1])
	c.Int(s.Len())
	return err
}

// sisMember implements SISMEMBER and SMISMEMBER.
func sisMember(c *call) error {
	s, err := c.set(c.args[1])
	if err != nil {
		return err
	}
	found, err := s.Values(c.args[2:])
	if c.name == "smismember" {
		c.Array(len(found))
	}
	for _, value := range found {
		c.replyOneOrZero(value != nil)
	}
	return err
}

func smembers(c *call) error {
	s, err := c.set(c.args[1])
	if err != nil {
		return err
	}
	c.Set(int(s.Len()))
	return s.Each(false, func(members []hashpages.Field) { c.fields(members, false) })
}

// randomMembers replies with up to n random members, or with one if the command has no count.
// header begins the reply to a command with a count.
func (c *call) randomMembers(s *hashpages.Hash, n int64, isDistinct bool,
	header func(n int)) ([]hashpages.Field, error) {
	members, err := s.Random(n, isDistinct, false)
	switch {
	case len(c.args) > 2:
		header(len(members))
	case len(members) == 0:
		c.Null()
	}
	c.fields(members, false)
	return members, err
}

func srandMember(c *call) error {
	if len(c.args) > 3 {
		return errSyntax
	}
	n, isDistinct, err := c.randomCount()
	if err != nil {
		return err
	}
	s, err := c.set(c.args[1])
	if err == nil {
		_, err = c.randomMembers(&s, n, isDistinct, c.Array)
	}
	return err
}

func spop(c *call) error {
	if len(c.args) > 3 {
		return errSyntax
	}

	n, _, err := c.popCount()
	if err != nil {
		return err
	}

	s, err := c.set(c.args[1])
	if err != nil {
		return err
	}

	members, err := c.randomMembers(&s, n, true, c.Set)
	if err == nil {
		_, err = s.Delete(namesOf(members))
	}
	return err
}

// smove implements SMOVE source destination member.
func smove(c *call) error {
	source, err := c.set(c.args[1])
	if err != nil || source.Len() == 0 {
		c.Int(0)
		return err
	}

	value, err := source.Value(c.args[3])
	if err != nil {
		return err
	}

	target, err := c.set(c.args[2])
	c.replyOneOrZero(value != nil)
	if err != nil || value == nil || bytes.Equal(c.args[1], c.args[2]) {
		return err
	}

	if _, err = addMembers(&target, c.args[3:]); err == nil {
		_, err = source.Delete(c.args[3:])
	}
	return err
}
