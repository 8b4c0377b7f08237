package redis

import "kvd/replication/localtxn"

// The reads of a call count the hits and misses that INFO reports. They count in the call, which
// starts from zero when its transaction is repeated, and which the session adds to the server's
// counters once for each batch.

func (c *call) Get(key []byte) localtxn.Held {
	if len(c.edited) > 0 && c.flags&writes != 0 && !ignoresElements[c.name] {
		delete(c.edited, string(key)) // see edited.go
	}
	h := c.Metered.Get(key)
	c.countLookup(h.Version > 0)
	return h
}

func (c *call) Has(key []byte) localtxn.Held {
	h := c.Txn.Has(key)
	c.countLookup(h.Version > 0)
	return h
}

func (c *call) TTL(key []byte) (ttl int64, exists bool) {
	ttl, exists = c.Txn.TTL(key)
	c.countLookup(exists)
	return ttl, exists
}

func (c *call) countLookup(exists bool) {
	switch {
	case c.flags&writes != 0: // INFO counts only the lookups of commands that do not write
	case exists:
		c.hits++
	default:
		c.misses++
	}
}

// addLookups adds the counts of a finished call to those of the server.
func (d *Server) addLookups(c *call) {
	if c.hits > 0 {
		d.hits.Add(uint64(c.hits))
	}
	if c.misses > 0 {
		d.misses.Add(uint64(c.misses))
	}
}
