package redis

import (
	"bytes"
	"crypto/sha1"
	"encoding/hex"
	"regexp"
	"strconv"
	"strings"

	"kvd/replication/wire"
)

// script is the Go implementation of a known Lua script.
type script struct {
	args int // number of required arguments, besides a key
	do   func(c *call, keys, args [][]byte) error
}

// locks are the scripts by which clients take, extend and release locks, by their plainHash.
var locks = map[string]script{
	// redis-py: release, reacquire, extend
	"b83c83e5b00537b34fef106f87819487c9229098": ifSame("del", 1),
	"25507b46078f5568a7f79242a312ba0ba536e620": ifSame("pexpire", 2),
	"142148485e3850fc2977e750707e1b1ced39ea0e": {3, extendMore},
	// Redlock for Node.js: acquire, extend, release
	"29a1d40f0c8be602b941b441abf3f45d9a3fee84": {2, lockAll},
	"b8610e20bb77f68a1f89a95d0aefd43d74e59052": {2, extendAll},
	"9580e0bd5ad4d35ed4fbbe108b5145c9271fe0d0": {1, unlockAll},
	// redsync: unlock, extend
	"79932d0596e0dd7d8600d764a748dcd321d760e1": {1, unlockKnown},
	"8a72da013f428c24ddb8974f7603558ae0cfbb59": {2, extendOrLock},
}

// Register the common application-written scripts that run one command if a key has a given value.
func init() {
	const same = `redis.call('get', KEYS[1]) == ARGV[1]`
	for _, then := range []struct {
		name, call string
		args       int
	}{
		{"del", `redis.call('del', KEYS[1])`, 1},
		{"unlink", `redis.call('unlink', KEYS[1])`, 1},
		{"expire", `redis.call('expire', KEYS[1], ARGV[2])`, 2},
		{"pexpire", `redis.call('pexpire', KEYS[1], ARGV[2])`, 2},
	} {
		s := ifSame(then.name, then.args)
		locks[plainHash("if "+same+" then return "+then.call+" else return 0 end")] = s
		locks[plainHash("if "+same+" then return "+then.call+" end return 0")] = s
		differs := strings.Replace(same, "==", "~=", 1)
		locks[plainHash("if "+differs+" then return 0 end return "+then.call)] = s
	}
}

var (
	luaComment = regexp.MustCompile(`--([^\[\n][^\n]*)?(\n|$)`)
	luaSpace   = regexp.MustCompile(`\s*([^\w\s])\s*`)
)

// plainHash hashes a script, ignoring differences in whitespace, comments, quotes and case.
func plainHash(text string) string {
	text = luaComment.ReplaceAllString(text, "\n")
	text = luaSpace.ReplaceAllString(strings.NewReplacer(`"`, "'", ";", " ").Replace(text), "$1")
	return scriptHash([]byte(strings.ToLower(strings.Join(strings.Fields(text), " "))))
}

// scriptHash returns the SHA-1 hash by which clients identify a script.
func scriptHash(text []byte) string {
	sum := sha1.Sum(text)
	return hex.EncodeToString(sum[:])
}

// isSame reports whether a key has this value.
func (c *call) isSame(key, value []byte) (bool, error) {
	s, err := textOf(c.Get(c.key(key)))
	return s != nil && bytes.Equal(s, value), err
}

// also executes the named command in place of the script.
func (c *call) also(name string, args ...[]byte) error {
	c.args = append([][]byte{[]byte(name)}, args...)
	return commands[name].on(c)
}

// ifSame returns a script that runs the named command on its key if the key's value equals the
// first argument. The command receives the remaining arguments.
func ifSame(name string, args int) script {
	return script{args, func(c *call, keys, with [][]byte) error {
		isSame, err := c.isSame(keys[0], with[0])
		if err != nil || !isSame {
			c.Int(0)
			return err
		}
		return c.also(name, append([][]byte{keys[0]}, with[1:args]...)...)
	}}
}

// extendMore adds the second argument to the TTL of a lock, or replaces the TTL with it if the
// third argument is not 0.
func extendMore(c *call, keys, args [][]byte) error {
	isSame, err := c.isSame(keys[0], args[0])
	if err != nil {
		return err
	}
	left, err := parseInt(args[1])
	if err != nil {
		return err
	}
	ends := c.Has(c.key(keys[0])).Expires
	if !isSame || ends == 0 {
		c.Int(0)
		return nil
	}
	if string(args[2]) == "0" {
		at := ends + min(left, wire.MaxExpires)
		return c.also("pexpireat", keys[0], strconv.AppendInt(nil, at, 10))
	}
	return c.also("pexpire", keys[0], strconv.AppendInt(nil, left, 10))
}

// unlockKnown is like ifSame("del", 1), but replies with -1 if the lock does not exist.
func unlockKnown(c *call, keys, args [][]byte) error {
	if c.Has(c.key(keys[0])).Version == 0 {
		c.Int(-1)
		return nil
	}
	return ifSame("del", 1).do(c, keys, args)
}

// extendOrLock extends a lock, or acquires it if it is free.
func extendOrLock(c *call, keys, args [][]byte) error {
	if c.Has(c.key(keys[0])).Version == 0 {
		return c.hold(keys, args)
	}
	return ifSame("pexpire", 2).do(c, keys, args)
}

// hold sets all keys to args[0], with a TTL of args[1] milliseconds.
func (c *call) hold(keys, args [][]byte) error {
	end, err := unit{size: 1}.parseExpiry(c, args[1])
	if err != nil {
		return err
	}
	for _, k := range keys {
		end.Put(c, c.key(k), stored(args[0]))
	}
	c.Int(int64(len(keys)))
	return nil
}

// lockAll takes a lock on all keys or on none.
func lockAll(c *call, keys, args [][]byte) error {
	for _, k := range keys {
		if c.Has(c.key(k)).Version > 0 {
			c.Int(0)
			return nil
		}
	}
	return c.hold(keys, args)
}

func extendAll(c *call, keys, args [][]byte) error {
	for _, k := range keys {
		if isSame, err := c.isSame(k, args[0]); err != nil || !isSame {
			c.Int(0)
			return err
		}
	}
	return c.hold(keys, args)
}

func unlockAll(c *call, keys, args [][]byte) error {
	n := int64(0)
	for _, k := range keys {
		isSame, err := c.isSame(k, args[0])
		if err != nil {
			return err
		}
		if isSame {
			c.Delete(c.key(k))
			n++
		}
	}
	c.Int(n)
	return nil
}
