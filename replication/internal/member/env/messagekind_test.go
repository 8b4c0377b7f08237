package env

import "testing"

// Version 1.2 gives these numbers a meaning, so a new kind must not take one.
func TestRetiredKindsAreNotReused(t *testing.T) {
	for _, k := range []Kind{8, 11, 12, 13, 29} {
		m := Message{Kind: k, Key: []byte("k")}
		if _, err := DecodeMessage(m.AppendTo(nil)); k.IsBuiltIn() || err == nil {
			t.Errorf("%d is the kind %v, and its message decodes with the error %v", k, k, err)
		}
	}
}
