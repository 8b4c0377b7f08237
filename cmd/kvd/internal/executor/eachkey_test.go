package executor

import (
	"testing"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/replication/client"
)

// EXISTS and DEL returned each value to the memory budget, but kept causal contexts that pointed
// into the same response. A command on many large values thus held all of them.
func TestIgnoredValueIsNotRetainedThroughAContext(t *testing.T) {
	response := []byte("valuecontext")
	value, context := response[:5], response[5:]
	command := eachKey{ctx: t.Context(), needs: frontend.TxnOptions{IgnoresValues: true}}
	var present, missing entry
	command.rememberValues(&present, &client.Values{All: [][]byte{value}, Context: context})
	command.rememberValues(&missing, &client.Values{Context: context})

	clear(response)
	for name, k := range map[string]*entry{"present": &present, "missing": &missing} {
		if k.was.Value != nil || string(k.context) != "context" {
			t.Errorf("the %s key has the value %q and the context %q", name, k.was.Value, k.context)
		}
	}
}
