package main

import (
	"encoding/base64"
	"fmt"

	"github.com/spf13/cobra"

	"kvd/replication"
)

func (p *program) getCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "get KEY",
		Short: "Print the value of a key",
		Long: `Get writes the value of KEY to stdout, byte for byte. A final newline is added only
on a terminal. If the key does not exist, the exit code is 3.

Concurrent writes can leave a key with several values, called siblings. Get then prints the most
recently written value on stdout and lists the others on stderr. With -o json, get prints all
values and the causal context. To resolve the siblings, pass that context to "kvd put --context".`,
		Example: "  kvd get greeting\n" +
			"  kvd get photo > photo.jpg\n" +
			"  kvd get cart/7 -o json              # with siblings, expiry time and context\n" +
			"  kvd get cart/7 --consistency ALL    # read from every replica",
		Args: exactly(1, "a key"),
	}
	var o consistency
	p.addClientFlags(cmd)
	addConsistencyFlags(cmd, &o, true, false)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		key := []byte(args[0])
		ctx, cancel := p.whole(cmd.Context())
		defer cancel()
		return p.withValues(ctx, &o, func(n aloneNode) error {
			v, err := n.get(ctx, key)
			if err != nil {
				return err
			}
			return p.writeValues(key, v)
		}, func(c *replication.ClusterClient) error {
			v, err := c.Get(ctx, key, o.read())
			if err != nil {
				return err
			}
			return p.writeValues(key, v)
		})
	}
	return cmd
}

// writeValue writes a value as it is.
func (p *program) writeValue(value []byte) error {
	// A prompt on the same line helps nobody; a pipe gets the bare value.
	if isTerminal(p.stdout) && (len(value) == 0 || value[len(value)-1] != '\n') {
		value = append(value, '\n')
	}
	_, err := p.stdout.Write(value)
	return err
}

// gotJSON is what a key has. A node by itself has no name.
type gotJSON struct {
	valuesJSON
	Context string               `json:"context,omitempty"`
	Nodes   []replication.NodeID `json:"nodes,omitempty"`
	Version uint64               `json:"version,omitempty"` // in a linearizable bucket
}

// writeValues writes the value that was written last. Of others, which were written without
// knowledge of it, people are told, and JSON has them.
func (p *program) writeValues(key []byte, v replication.Values) error {
	context := base64.RawURLEncoding.EncodeToString(v.Context)
	if len(v.All) == 0 {
		return &notFoundError{key}
	}
	if p.output == outputJSON {
		return p.printJSON(gotJSON{makeValuesJSON(key, v), context, v.Nodes, v.Version})
	}
	if err := p.writeValue(v.All[0]); err != nil || len(v.All) == 1 {
		return err
	}
	fmt.Fprintf(p.stderr, "kvd get: the key also has %s from concurrent writes:\n",
		plural(len(v.All)-1, "sibling value"))
	for _, other := range v.All[1:] {
		fmt.Fprintf(p.stderr, "  %s\n", printable(other))
	}
	fmt.Fprintf(p.stderr, "to replace all of them with one value: kvd put %s VALUE --context %s\n",
		printable(key), context)
	return nil
}
