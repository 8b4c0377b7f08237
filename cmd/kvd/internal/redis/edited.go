package redis

import (
	"kvd/cmd/kvd/internal/frontend/memory"
	"kvd/replication/localtxn"
)

// APPEND, SETRANGE and SETBIT change a few bytes of a string, and a MULTI or a script may send
// thousands of them. Only the first one copies the value. The transaction then holds that copy as
// its buffered write, and the later commands change it in place. That is safe for these reasons:
//
//   - In a MULTI or a script, a write that fails discards all the others too. A command of a
//     pipeline fails alone, so it always makes a copy.
//   - A command such as COPY may give the same memory to another key. The copy is therefore
//     forgotten once any other write reads it, unless that only changes the expiry; see call.Get.

// readForEdit returns the state of a key and its string, which the caller passes to editable.
func (c *call) readForEdit(key []byte) (localtxn.Held, []byte, error) {
	h := c.Metered.Get(key)
	s, err := textOf(h)
	return h, s, err
}

// editable returns the string s of a key in memory that the command may change. A new copy has room
// for more bytes. The command must pass the result to putEdited, and can no longer refuse.
func (c *call) editable(key, s []byte, more int) []byte {
	if own := c.edited[string(key)]; len(s) > 0 && len(own) == len(s) && &own[0] == &s[0] {
		return own
	}
	return append(make([]byte, 0, len(s)+more), s...)
}

// padded is editable, with zeros appended up to size bytes.
func (c *call) padded(key, s []byte, size int) ([]byte, error) {
	padding := max(size-len(s), 0)
	if !c.Reserve(memory.WriteCopies * padding) {
		return nil, memory.ErrShort
	}
	return append(c.editable(key, s, padding), make([]byte, padding)...), nil
}

// putEdited writes the string s, with the expiry and the memcached flags of h.
func (c *call) putEdited(key []byte, h localtxn.Held, s []byte) {
	c.Put(key, changed(h, s), h.Expires)
	if c.isPipelined {
		return
	}
	if c.edited == nil {
		c.edited = map[string][]byte{}
	}
	c.edited[string(key)] = s
}
