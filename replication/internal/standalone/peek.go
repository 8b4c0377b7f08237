package standalone

// Peek returns the states of several keys. It is equivalent to Get for each of them, because a
// transaction on a standalone node is isolated and has no conditions.
func (t *Txn) Peek(keys ...[]byte) []Held {
	states := make([]Held, len(keys))
	for i, key := range keys {
		states[i] = t.Get(key)
	}
	return states
}
