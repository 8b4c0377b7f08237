package redis

import (
	"bytes"
	"fmt"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/memory"
	"kvd/cmd/kvd/internal/hashpages"
	"kvd/cmd/kvd/internal/rdb"
	"kvd/replication/localtxn"
)

// Commands that transfer a value in the serialization format of Redis. Migration tools use them.
var dumpCommands = collectionCommands([]command{
	{name: "dump", arity: 2, keys: one, rule: canRead, on: dump},
	{name: "restore", arity: -4, keys: one, flags: writes, rule: canUpdate, on: restore},
})

func dump(c *call) error {
	key := c.key(c.args[1])
	h := c.Get(key)
	if h.Version == 0 {
		c.Null()
		return nil
	}
	payload, err := c.payloadOf(key, h)
	c.Bulk(payload)
	return err
}

// payloadOf serializes a value that has been read from key, in the format of DUMP.
func (c *call) payloadOf(key []byte, h localtxn.Held) ([]byte, error) {
	const growth = 2 // bytes to reserve for each byte, because append may double the payload
	kind, _, content := frontend.TypeOf(h.Value)
	if err := c.reserveFor(int64(len(content)), growth); err != nil {
		return nil, err
	}

	switch kind {
	case frontend.TextType:
		return rdb.DumpString(content), nil

	case frontend.ListType:
		l, err := c.list(c.args[1])
		if err != nil {
			return nil, err
		}
		elements, err := l.Range(0, l.Len())
		if err == nil {
			err = c.reserveFor(hashpages.StoredBytes(h.Value)-int64(len(h.Value)), growth)
		}
		if err != nil {
			return nil, err
		}
		return rdb.DumpList(elements), nil

	case frontend.SortedSetType:
		members, err := allMembers(container{c: c, key: key, value: h.Value})
		if err == nil {
			err = c.reserveFor(hashpages.StoredBytes(h.Value)-int64(len(h.Value)), growth)
		}
		if err != nil {
			return nil, err
		}
		return rdb.DumpSortedSet(members), nil
	}

	// The value is a hash or a set.
	hash, err := hashpages.Open(&c.Metered, hashpages.KindOf(h.Value), key)
	if err != nil {
		return nil, err
	}

	fields, err := hash.All(true) // true: with their values
	if err == nil {
		err = c.reserveFor(hash.Bytes(), growth)
	}
	if err != nil {
		return nil, err
	}
	return rdb.DumpFields(hashpages.KindOf(h.Value), fields), nil
}

// parseRestore parses the options of RESTORE. IDLETIME and FREQ have no effect, because eviction
// does not depend on accesses.
func parseRestore(options [][]byte) (replaces, isAbsolute bool, err error) {
	var usage []byte // IDLETIME or FREQ, whichever came first; only that one may be repeated
	for i := 0; i < len(options) && err == nil; i++ {
		option := options[i]
		isUsage := is(option, "idletime") || is(option, "freq")
		conflicts := usage != nil && !bytes.EqualFold(usage, option)
		switch {
		case is(option, "replace"):
			replaces = true
		case is(option, "absttl"):
			isAbsolute = true
		case isUsage && i+1 < len(options) && !conflicts:
			usage = option
			i++
			err = checkUsage(option, options[i])
		default:
			err = errSyntax
		}
	}

	return replaces, isAbsolute, err
}

// checkUsage validates the argument of IDLETIME or FREQ.
func checkUsage(option, number []byte) error {
	switch n, err := parseInt(number); {
	case err != nil:
		return err
	case is(option, "freq") && (n < 0 || n > 255):
		return replyError("ERR Invalid FREQ value, must be >= 0 and <= 255")
	case n < 0:
		return replyError("ERR Invalid IDLETIME value, must be >= 0")
	}
	return nil
}

// restore implements RESTORE key ttl payload [REPLACE] [ABSTTL] [IDLETIME n | FREQ n].
func restore(c *call) error {
	replaces, isAbsolute, err := parseRestore(c.args[4:])
	if err != nil {
		return err
	}

	key := c.key(c.args[1])
	if !replaces && c.Has(key).Version > 0 {
		return replyError("BUSYKEY Target key name already exists.")
	}

	ttl, err := parseInt(c.args[2])
	switch {
	case err != nil:
		return err
	case ttl < 0:
		return replyError("ERR Invalid TTL value, must be >= 0")
	}

	var expiry frontend.Expiry
	if ttl > 0 {
		var ok bool
		// ttl is in units of 1 ms. With ABSTTL, it is a Unix time.
		if expiry, ok = (unit{size: 1, isTime: isAbsolute}).expiry(ttl); !ok {
			return invalidExpiry(c)
		}
	}

	v, err := c.decodePayload(c.args[3])
	if err != nil {
		return err
	}

	if v.Fields == nil {
		expiry.Put(c, key, v.Stored)
	} else {
		// A value with Fields may be stored in several keys, its pages; see package hashpages. They
		// must be written in one transaction, but a cluster starts none for a command that reads
		// nothing. Has is called only to make this command read.
		c.Has(key)
		if v.Type == rdb.List {
			err = hashpages.CreateList(&c.Metered, key, hashpages.ElementsOf(v.Fields), expiry)
		} else {
			hashpages.Create(&c.Metered, v.Kind(), key, v.Fields, expiry)
		}
	}
	c.Status("OK")
	return err
}

func (c *call) decodePayload(payload []byte) (rdb.Value, error) {
	const copies = 2 + memory.WriteCopies // decoded, encoded and written
	v, err := rdb.DecodePayload(payload, func(size int) bool { return c.Reserve(copies * size) })
	switch {
	case err != nil:
		return v, refuse("ERR %v", err)
	case !v.IsSupported():
		return v, limitError(fmt.Sprintf("kvd does not support the type %s", v.Type))
	case v.IsTooLarge:
		return v, limitError(fmt.Sprintf("the %s is too large for RESTORE: %s; write it in parts, "+
			"or load it with kvd import", v.Type, rdb.PayloadLimits))
	}
	return v, nil
}
