package bench

import "encoding/json"

// loadProbes is the number of keys that Loaded samples.
const loadProbes = 64

// Loaded reports whether t appears to hold the loaded keys of s, by reading the first key, the last
// key and a sample in between. If so, s.Ledger, if any, treats a missing loaded key as lost from
// then on. Loaded returns a *ValueError for a key that the ledger knows to be lost, because loading
// it again would hide the loss. It must not be called during a run.
func Loaded(t Target, s Spec) (bool, error) {
	s, _, err := s.resolve()
	if err != nil {
		return false, err
	}

	space, err := NewKeyspace(s.Keys, s.KeyBytes, s.Seed)
	if err != nil {
		return false, err
	}

	var key, value []byte
	newest := uint64(0)
	for i := range uint64(loadProbes) {
		at := s.Keys - 1
		if i < loadProbes-1 {
			at = mix(i) % s.Keys
		}
		if i == 0 {
			at = 0
		}

		key = space.AppendKey(key[:0], space.Loaded(at))
		var found bool
		if value, found, err = t.Get(value[:0], key); err != nil {
			return false, err
		}
		if !found && s.Ledger != nil && s.Ledger.floor(at) != 0 {
			return false, &ValueError{space.Loaded(at), "lost: it existed earlier"}
		}
		if !found {
			return false, nil
		}

		if version, err := CheckValue(space.Loaded(at), value); err == nil {
			newest = max(newest, version) // a corrupt value is left for the run to report
		}
	}

	if s.Ledger != nil {
		s.Ledger.present(newest)
	}
	return true, nil
}

// HasOtherFormat reports whether the value of the first loaded key is not in s.ValueFormat. The
// rates of reads then belong to another format than the result states. It reports false if the
// value cannot be read, or is too short to tell.
func HasOtherFormat(t Target, s Spec) bool {
	space, err := NewKeyspace(s.Keys, orDefault(s.KeyBytes, DefaultKeyBytes), s.Seed)
	if err != nil {
		return false
	}
	value, found, err := t.Get(nil, space.AppendKey(nil, space.Loaded(0)))
	if err != nil || !found || len(value) < ValueHeaderBytes+minObjectBytes {
		return false
	}
	return json.Valid(value[ValueHeaderBytes:]) != (s.ValueFormat == JSON)
}
