package access

import (
	"bytes"
	"fmt"
	"slices"
)

// Right is a set of rights on keys. Write alone must not reveal values, so a request that changes a
// key and also returns or tests its value needs Read|Write.
type Right uint8

// The values are part of the stored format.
const (
	Read  Right = 1 << 0
	Write Right = 1 << 1
)

var rightNames = [...]string{"none", "read", "write", "read-write"}

func (r Right) isValid() bool { return r != 0 && r&^(Read|Write) == 0 }

func (r Right) String() string {
	if int(r) < len(rightNames) {
		return rightNames[r]
	}
	return fmt.Sprintf("right(%d)", uint8(r))
}

// MarshalText returns "read", "write" or "read-write".
func (r Right) MarshalText() ([]byte, error) { return []byte(r.String()), nil }

// UnmarshalText accepts "read", "write" and "read-write".
func (r *Right) UnmarshalText(text []byte) error {
	i := slices.Index(rightNames[:], string(text))
	if i <= 0 {
		return fmt.Errorf("unknown right %.40q; use read, write or read-write", text)
	}
	*r = Right(i)
	return nil
}

// Grant gives rights on all keys that start with Prefix. The empty prefix covers every key.
type Grant struct {
	Prefix []byte `json:"prefix"`
	Rights Right  `json:"rights"`
}

// grants are sorted by prefix. Each prefix occurs once. Rights on nested prefixes add up.
type grants []Grant

func (gs grants) allow(r Right, key []byte) bool {
	for i := range gs {
		if g := &gs[i]; g.Rights&r != 0 && bytes.HasPrefix(key, g.Prefix) {
			r &^= g.Rights
			if r == 0 {
				return true
			}
		}
	}
	return false
}

// allowRange reports whether every key in [lower, upper) has the rights r. An empty upper bound
// means unbounded.
func (gs grants) allowRange(r Right, lower, upper []byte) bool {
	if len(upper) > 0 && bytes.Compare(lower, upper) >= 0 {
		return true // the range has no keys
	}
	if !r.isValid() {
		return false
	}
	if r&Read != 0 && !gs.cover(Read, lower, upper) {
		return false
	}
	return r&Write == 0 || gs.cover(Write, lower, upper)
}

// cover reports whether the grants with the right r together contain all keys in [lower, upper). It
// advances lower past each grant that contains it. One pass suffices, because a grant sorts before
// all grants that it contains or precedes.
func (gs grants) cover(r Right, lower, upper []byte) bool {
	var buffer [MaxPrefixBytes]byte
	for _, g := range gs {
		if g.Rights&r == 0 || !bytes.HasPrefix(lower, g.Prefix) {
			continue
		}

		// Advance lower to the first key after those with the grant's prefix.
		n := len(g.Prefix)
		for n > 0 && g.Prefix[n-1] == 0xff {
			n--
		}
		if n == 0 {
			return true // no key follows those of the grant
		}

		lower = buffer[:copy(buffer[:], g.Prefix[:n])]
		lower[n-1]++
		if len(upper) > 0 && bytes.Compare(lower, upper) >= 0 {
			return true
		}
	}

	return false
}

func (gs grants) find(prefix []byte) (int, bool) {
	return slices.BinarySearchFunc(gs, prefix,
		func(g Grant, prefix []byte) int { return bytes.Compare(g.Prefix, prefix) })
}

// with returns a copy of gs that includes more.
func (gs grants) with(more []Grant) (grants, error) {
	gs = slices.Clone(gs)
	for _, g := range more {
		if !g.Rights.isValid() {
			return nil, refuse("a grant needs the right read, write or read-write")
		}
		if len(g.Prefix) > MaxPrefixBytes {
			return nil, refuse("a prefix of %d bytes exceeds the limit of %d bytes",
				len(g.Prefix), MaxPrefixBytes)
		}

		if i, found := gs.find(g.Prefix); found {
			gs[i].Rights |= g.Rights
		} else if len(gs) == MaxGrants {
			return nil, refuse("a user can have rights on at most %d prefixes; use fewer, "+
				"shorter prefixes", MaxGrants)
		} else {
			gs = slices.Insert(gs, i, Grant{bytes.Clone(g.Prefix), g.Rights})
		}
	}

	return gs, nil
}

// without returns a copy of gs that lacks the given rights on exactly the given prefixes. Revoking
// what was not granted is an error, because a mistyped prefix must not look like a revocation.
func (gs grants) without(user string, fewer []Grant) (grants, error) {
	gs = slices.Clone(gs)
	for _, g := range fewer {
		if !g.Rights.isValid() {
			return nil, refuse("a revocation needs the right read, write or read-write")
		}
		i, found := gs.find(g.Prefix)
		if !found || gs[i].Rights&g.Rights == 0 {
			return nil, refuse("user %q has no %s grant on exactly the prefix %.80q; "+
				"`kvd user ls` shows the grants", user, g.Rights, g.Prefix)
		}
		gs[i].Rights &^= g.Rights
		if gs[i].Rights == 0 {
			gs = slices.Delete(gs, i, i+1)
		}
	}

	return gs, nil
}

func (gs grants) equal(other grants) bool {
	return slices.EqualFunc(gs, other,
		func(a, b Grant) bool { return a.Rights == b.Rights && bytes.Equal(a.Prefix, b.Prefix) })
}

// export returns a copy that shares no memory with gs.
func (gs grants) export() (out []Grant) {
	for _, g := range gs {
		out = append(out, Grant{append([]byte{}, g.Prefix...), g.Rights})
	}
	return out
}
