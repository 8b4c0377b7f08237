package redis

import (
	"bytes"

	"kvd/cmd/kvd/internal/hashpages"
	"kvd/replication/localtxn"
)

// Commands that move or copy a value to another key, together with its expiry.
var moveCommands = []command{
	{name: "rename", arity: 3, keys: all, flags: writes | atomicWrite, rule: renameRule,
		on: rename},
	{name: "renamenx", arity: 3, keys: all, flags: writes | atomicWrite, rule: canUpdate,
		on: renameNX},
	{name: "copy", arity: -3, keys: two, flags: writes, rule: copyRule, on: copyValue},
}

func rename(c *call) error {
	h := c.Get(c.key(c.args[1]))
	if h.Version == 0 {
		return errNoSuchKey
	}
	if err := c.move(h); err != nil {
		return err
	}
	c.Status("OK")
	return nil
}

func renameNX(c *call) error {
	h := c.Get(c.key(c.args[1]))
	if h.Version == 0 {
		return errNoSuchKey
	}
	isFree := c.Has(c.key(c.args[2])).Version == 0
	if isFree {
		if err := c.move(h); err != nil {
			return err
		}
	}
	c.replyOneOrZero(isFree)
	return nil
}

func (c *call) move(h localtxn.Held) error {
	if bytes.Equal(c.args[1], c.args[2]) {
		return nil
	}
	return collectionError(hashpages.Move(&c.Metered, c.key(c.args[1]), c.key(c.args[2]), h))
}

// copyValue is COPY from to [DB n] [REPLACE].
func copyValue(c *call) error {
	replaces := false
	for i := 3; i < len(c.args); i++ {
		switch {
		case is(c.args[i], "replace"):
			replaces = true
		case is(c.args[i], "db") && i+1 < len(c.args):
			i++
			// request.qualify has already put the destination in this database, so only validate
			// it.
			if _, err := parseDatabase(c.args[i]); err != nil {
				return err
			}
		default:
			return errSyntax
		}
	}

	if bytes.Equal(c.args[1], c.args[2]) {
		return replyError("ERR source and destination objects are the same")
	}

	h := c.Get(c.key(c.args[1]))
	copies := h.Version > 0 && (replaces || c.Has(c.key(c.args[2])).Version == 0)
	kind := hashpages.KindOf(h.Value)
	hasTree := kind == hashpages.SortedKind || kind == hashpages.ListKind
	if copies && hashpages.IsRoot(h.Value) && hasTree {
		// The copy of a list or a sorted set in pages may be a single value. The size of the
		// transaction then does not limit how often a script or a MULTI repeats the copy, so the
		// copy counts toward maxWorkBytes.
		if err := c.addWork(hashpages.StoredBytes(h.Value)); err != nil {
			return err
		}
	}

	if copies {
		if err := hashpages.Copy(&c.Metered, c.key(c.args[1]), c.key(c.args[2]), h); err != nil {
			return collectionError(err)
		}
	}
	c.replyOneOrZero(copies)
	return nil
}
