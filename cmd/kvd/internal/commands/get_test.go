package commands

import "testing"

func TestSuggestedCommandsDoNotMistakeTheKey(t *testing.T) {
	for _, c := range []struct{ got, want string }{
		{suggestGet("cart/7"), "kvd get cart/7"},
		{suggestGet("--addr=a b"), "kvd get -- '--addr=a b'"},
		{suggestGet("a\x00b"), "kvd scan -o json"}, // a shell would pass the key a
		{suggestPut("a\nb", "C"), `kvd put $'a\012b' VALUE --context C`},
		{suggestPut("-w2", "C"), "kvd put --context C -- -w2 VALUE"},
	} {
		if c.got != c.want {
			t.Errorf("got %s, want %s", c.got, c.want)
		}
	}
}
