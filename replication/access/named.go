package access

// AllowNamed checks that the user with the given name has all rights in r on key. It is for a
// request that another node has authenticated while users were enabled. It therefore returns
// ErrStale, and does not allow everything, if this node's Policy is not enabled.
func (g *Guard) AllowNamed(name string, r Right, key []byte) error {
	if name == "" {
		return errNoCredentials
	}
	p := g.Policy()
	// stalePolicy means that this node lacks the current users; see Guard.SetStale.
	if !p.enabled || p == stalePolicy {
		return ErrStale
	}
	switch u := p.named(name); {
	case u == nil:
		return errInvalidToken
	case u.isAdmin || u.grants.allow(r, key):
		return nil
	}
	return deniedKey(name, r, key)
}
