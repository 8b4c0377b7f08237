package access

import "bytes"

// Scope is a snapshot of a caller's rights on the keys that start with one prefix. A server that
// receives many requests at once takes one Scope for all of them, which is cheaper than calling
// [Session.Allow] for each key. A Scope does not follow changes of the Policy, so the server must
// take a new one after it has waited. It is not safe for concurrent use. The zero value allows
// nothing.
type Scope struct {
	id        *identity
	allowsAll bool
	onAllKeys Right
	grants    grants // those whose prefix extends that of the Scope, sorted by prefix
	skip      int    // the length of the Scope's prefix

	// recent remembers the last successful search, because consecutive keys tend to match the same
	// grant. Its prefix is relative to that of the Scope.
	recent Grant
}

// nilIdentity is the identity of a nil Session, which allows everything; see [Session].
var nilIdentity = &identity{allowAll: true}

// Scope returns the caller's current rights on the keys that start with prefix. It does not
// allocate, except once after each change of the Policy.
func (s *Session) Scope(prefix []byte) Scope {
	id := nilIdentity
	if s != nil {
		id = s.identify()
	}

	switch {
	case id.allowAll:
		return Scope{id: id, allowsAll: true, onAllKeys: Read | Write}
	case id.err != nil:
		return Scope{}
	}

	scope := Scope{id: id, skip: len(prefix)}
	gs := id.user.grants
	first := 0
	for i := range gs {
		switch {
		case bytes.HasPrefix(prefix, gs[i].Prefix):
			scope.onAllKeys |= gs[i].Rights
		case bytes.HasPrefix(gs[i].Prefix, prefix): // such grants are adjacent
			if scope.grants == nil {
				first = i
			}
			scope.grants = gs[first : i+1]
		}
	}
	return scope
}

// AllowsAll reports whether the caller is an administrator, or the Policy is not enabled.
func (s *Scope) AllowsAll() bool { return s.allowsAll }

// Allows reports whether the caller has all rights in r on a key. suffix is the rest of that key
// after the Scope's prefix. It returns false if r is empty.
func (s *Scope) Allows(r Right, suffix []byte) bool {
	if r&^s.recent.Rights != 0 || !bytes.HasPrefix(suffix, s.recent.Prefix) {
		return s.search(r, suffix)
	}
	return r != 0
}

// search is the slow path of Allows. It adds up the rights of the grants that contain the key until
// they include r, and then remembers them in s.recent.
func (s *Scope) search(r Right, suffix []byte) bool {
	found := Grant{Rights: s.onAllKeys}
	if r&^found.Rights == 0 {
		s.recent = found
		return r != 0
	}

	// A grant that contains the key does not sort after it. A binary search therefore sets end
	// behind the last grant that does not, and the loop below goes backward from there. Its first
	// grant is usually the one that matches. The search omits grant 0, which is harmless, because
	// the loop tests the prefix of every grant itself.
	gs := s.grants
	end := len(s.grants)
	for start := 1; start < end; {
		if middle := (start + end) / 2; bytes.Compare(gs[middle].Prefix[s.skip:], suffix) <= 0 {
			start = middle + 1
		} else {
			end = middle
		}
	}

	for i := end - 1; i >= 0; i-- {
		prefix := gs[i].Prefix[s.skip:]
		if !bytes.HasPrefix(suffix, prefix) {
			continue
		}
		if found.Prefix == nil { // the first match is the longest, so the others contain it
			found.Prefix = prefix
		}
		found.Rights |= gs[i].Rights
		if r&^found.Rights == 0 {
			s.recent = found
			return true
		}
	}

	return false
}

// Confirms reports whether decisions based on an earlier Scope of the same Session and prefix are
// still valid. It returns false if the caller is not authenticated.
func (s *Scope) Confirms(earlier Scope) bool { return s.id != nil && s.id == earlier.id }
