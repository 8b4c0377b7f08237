package memcached

import (
	"math"
	"strconv"

	"kvd/cmd/kvd/door"
	"kvd/replication/wire"
)

// arguments are what stands behind the name of a command.
type arguments struct {
	keys    [][]byte
	words   [][]byte // of a command that is about no key
	flags   uint32
	exptime int64  // see expiryOf
	number  uint64 // what is added, or the one that cas wants
	size    int    // of the value, -1 if there is none

	isDiscarded bool // the command does not need its value
}

const maxKeyBytes = 250

func (a *arguments) readKeys(words [][]byte) error {
	if len(words) == 0 {
		return errUnknown
	}
	for _, key := range words {
		if len(key) > maxKeyBytes {
			return errBadLine
		}
	}
	a.keys = words
	return nil
}

// readStore reads "key flags lifetime size". The size counts even if the rest is wrong: so many
// bytes follow.
func (a *arguments) readStore(words [][]byte) error {
	const keyAt, flagsAt, lifetimeAt, sizeAt, all = 0, 1, 2, 3, 4
	switch {
	case len(words) < all:
		return errUnknown
	case len(words) > all:
		return errBadLine
	}
	if err := a.readSize(words[sizeAt]); err != nil {
		return err
	}
	flags, err := strconv.ParseUint(string(words[flagsAt]), 10, 32)
	if err != nil || a.readExptime(words[lifetimeAt]) != nil {
		return errBadLine
	}
	a.flags = uint32(flags)
	return a.readKeys(words[keyAt:flagsAt])
}

func (a *arguments) readSize(word []byte) error {
	size, err := strconv.ParseUint(string(word), 10, 31)
	if err != nil {
		return errBadLine
	}
	a.size = int(size)
	return nil
}

// readCas reads "key flags lifetime size number".
func (a *arguments) readCas(words [][]byte) (err error) {
	last := len(words) - 1
	if last < 0 {
		return errUnknown
	}
	if err = a.readStore(words[:last]); err != nil {
		return err
	}
	if a.number, err = strconv.ParseUint(string(words[last]), 10, 64); err != nil {
		return errBadLine
	}
	return nil
}

// readAdd reads "key number".
func (a *arguments) readAdd(words [][]byte) (err error) {
	if len(words) != 2 {
		return errUnknown
	}
	if a.number, err = strconv.ParseUint(string(words[1]), 10, 64); err != nil {
		return errNoDelta
	}
	return a.readKeys(words[:1])
}

// readTouch reads "key lifetime".
func (a *arguments) readTouch(words [][]byte) error {
	if len(words) != 2 {
		return errUnknown
	}
	if err := a.readExptime(words[1]); err != nil {
		return err
	}
	return a.readKeys(words[:1])
}

// readTouchKeys reads "lifetime key ...".
func (a *arguments) readTouchKeys(words [][]byte) error {
	if len(words) < 2 {
		return errUnknown
	}
	if err := a.readExptime(words[0]); err != nil {
		return err
	}
	return a.readKeys(words[1:])
}

// readDelete reads "key", behind which old clients send a 0.
func (a *arguments) readDelete(words [][]byte) error {
	switch {
	case len(words) == 0:
		return errUnknown
	case len(words) > 2 || len(words) == 2 && string(words[1]) != "0":
		return errBadDelete
	}
	return a.readKeys(words[:1])
}

func (a *arguments) readNothing(words [][]byte) error {
	if len(words) > 0 {
		return errUnknown
	}
	return nil
}

// readLevel reads a number that has no effect here.
func (a *arguments) readLevel(words [][]byte) error {
	if len(words) == 0 {
		return errUnknown
	}
	if _, err := strconv.ParseUint(string(words[0]), 10, 32); err != nil {
		return errBadLine
	}
	return nil
}

// readWords leaves what they mean to the command.
func (a *arguments) readWords(words [][]byte) error {
	a.words = words
	return nil
}

func (a *arguments) readExptime(word []byte) (err error) {
	if a.exptime, err = strconv.ParseInt(string(word), 10, 64); err != nil {
		return errExptime
	}
	return nil
}

// expiryOf converts an exptime: seconds from now or, beyond 30 days, since 1970. Zero is never, and
// a negative value has already expired.
func expiryOf(lifetime int64) door.Expiry {
	const second, month = 1000, 30 * 24 * 60 * 60
	switch {
	case lifetime < 0:
		return door.Expiry{TTL: -1}
	case lifetime <= month:
		return door.Expiry{TTL: lifetime * second}
	case lifetime > math.MaxInt64/second:
		return door.Expiry{At: wire.MaxExpires}
	}
	return door.Expiry{At: min(lifetime*second, wire.MaxExpires)}
}
