package frontend

import (
	"kvd/replication/access"
	"kvd/replication/fields"
)

// Principal is the user on whose behalf a command runs. Unlike a Caller it can be sent to another
// node, and is safe for concurrent use. It authorizes the keys that a script accesses. The zero
// value allows nothing.
type Principal struct {
	guard     *access.Guard
	name      string
	allowsAll bool
}

// Principal returns the current identity of the caller.
func (c *Caller) Principal() Principal {
	if scope := c.Scope(); scope.AllowsAll() {
		return Principal{allowsAll: true}
	}
	if c.allowUser() != nil {
		return Principal{}
	}
	return Principal{guard: c.auth.Guard, name: c.Name()}
}

// AllowKey checks a need for a key, which is given with the bucket prefix.
func (p Principal) AllowKey(need Need, key []byte) error {
	switch {
	case need.Rights() == 0:
		return access.ErrDenied
	case p.allowsAll:
		return nil
	}
	return p.guard.AllowNamed(p.name, need.Rights(), key)
}

// AppendTo appends the encoding of p.
func (p Principal) AppendTo(dst []byte) []byte {
	if p.allowsAll {
		return append(dst, 1)
	}
	return fields.AppendField(append(dst, 0), []byte(p.name))
}

// DecodePrincipal decodes a Principal, whose rights g then decides.
func DecodePrincipal(d *fields.Decoder, g *access.Guard) Principal {
	if d.Byte() == 1 {
		return Principal{allowsAll: true}
	}
	return Principal{guard: g, name: string(d.Field())}
}
