package executor

import (
	"testing"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/replication/client"
)

// EXISTS and DEL returned each value to the memory budget, but its causal context pointed into the
// same response. A command on many large values thus held all of them.
func TestIgnoredValueIsNotRetainedThroughItsContext(t *testing.T) {
	response := []byte("valuecontext")
	command := eachKey{ctx: t.Context(), needs: frontend.TxnOptions{IgnoresValues: true}}
	var k entry
	command.rememberValues(&k, &client.Values{All: [][]byte{response[:5]}, Context: response[5:]})

	clear(response)
	if k.was.Value != nil || string(k.context) != "context" {
		t.Errorf("the key has the value %q and the context %q", k.was.Value, k.context)
	}
}
