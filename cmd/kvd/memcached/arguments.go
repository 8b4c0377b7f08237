package memcached

import (
	"math"
	"strconv"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/replication/wire"
)

// arguments are the parsed arguments of a command.
type arguments struct {
	keys    [][]byte
	words   [][]byte // the raw arguments of a command without keys
	flags   uint32
	exptime int64  // see expiryOf
	number  uint64 // the delta of incr and decr, or the expected CAS value
	size    int    // length of the data block, or -1 if there is none

	isDiscarded bool // the data block is skipped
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

// readStore parses "key flags exptime size". It sets size even if another argument is invalid,
// because the data block still follows and must be skipped.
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

// readCas parses "key flags exptime size cas".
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

// readAdd parses "key delta".
func (a *arguments) readAdd(words [][]byte) (err error) {
	if len(words) != 2 {
		return errUnknown
	}
	if a.number, err = strconv.ParseUint(string(words[1]), 10, 64); err != nil {
		return errNoDelta
	}
	return a.readKeys(words[:1])
}

// readTouch parses "key exptime".
func (a *arguments) readTouch(words [][]byte) error {
	if len(words) != 2 {
		return errUnknown
	}
	if err := a.readExptime(words[1]); err != nil {
		return err
	}
	return a.readKeys(words[:1])
}

// readTouchKeys parses "exptime key ...".
func (a *arguments) readTouchKeys(words [][]byte) error {
	if len(words) < 2 {
		return errUnknown
	}
	if err := a.readExptime(words[0]); err != nil {
		return err
	}
	return a.readKeys(words[1:])
}

// readDelete parses "key", optionally followed by the 0 that old clients send.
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

// readLevel validates and ignores the argument of verbosity.
func (a *arguments) readLevel(words [][]byte) error {
	if len(words) == 0 {
		return errUnknown
	}
	if _, err := strconv.ParseUint(string(words[0]), 10, 32); err != nil {
		return errBadLine
	}
	return nil
}

// readWords keeps the arguments for the command to interpret.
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
func expiryOf(lifetime int64) frontend.Expiry {
	const second, month = 1000, 30 * 24 * 60 * 60
	switch {
	case lifetime < 0:
		return frontend.Expiry{TTL: -1}
	case lifetime <= month:
		return frontend.Expiry{TTL: lifetime * second}
	case lifetime > math.MaxInt64/second:
		return frontend.Expiry{At: wire.MaxExpires}
	}
	return frontend.Expiry{At: min(lifetime*second, wire.MaxExpires)}
}
