package commands

import (
	"context"
	"encoding/base64"
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/jsonform"
	"kvd/lsm"
	"kvd/replication/client"
	"kvd/replication/ring"
)

const putHelp = `Put sets the value of KEY. If VALUE is "-", the value is read from stdin.
If KEY or VALUE starts with "-", add the argument "--" before it. After "--", a VALUE of "-" is
stored literally.

Put replaces all values of the key. With --context, it replaces only the values that an earlier
"kvd get -o json" returned. Values written after that get command are kept as siblings (concurrent
values), unless the bucket of the key has another rule for concurrent writes (see "kvd bucket").

The --if-* flags make the write conditional. They require a key in a linearizable bucket (see
"kvd bucket"). By default, keys that start with "atomic/" are linearizable. If the condition is not
met, nothing is written and the exit code is 4. The current value and version are then printed on
stderr, and with -o json also on stdout.`

const putExample = `  kvd put greeting 'hello, world'
  kvd put photo - < photo.jpg                       # read the value from stdin
  kvd put atomic/session 4711 --ttl 30m             # expire after 30 minutes
  kvd put atomic/leader n1 --if-absent --ttl 30s    # only one client succeeds
  kvd put -- temperature -5                         # a value that starts with "-"`

func putCommand(env *cli.Env) *cobra.Command {
	// Each variable holds a group of flags. The apply methods add theirs to the options of the
	// write.
	var durability cli.DurabilityFlag
	var o cli.Consistency
	var e expiry
	var only condition
	var once idempotencyKey
	cmd := &cobra.Command{
		Use:        "put KEY VALUE",
		SuggestFor: []string{"set"},
		Short:      "Set the value of a key",
		Long:       putHelp,
		Example:    putExample,
		Args:       cli.ExactArgs(2, "a key and a value"),
	}

	env.AddClientFlags(cmd)
	cli.AddDurabilityFlag(cmd, &durability)
	cli.AddConsistencyFlags(cmd, &o, false, true) // only the flags for writes
	e.addFlags(cmd)
	only.addFlags(cmd)
	once.addFlag(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		// A value of "-" stands for stdin, unless it follows the argument "--".
		value := []byte(args[1])
		if dash := cmd.ArgsLenAtDash(); args[1] == "-" && (dash < 0 || dash > 1) {
			var err error
			if value, err = readValue(env); err != nil {
				return err
			}
		}

		when, isConditional, err := only.when()
		if err != nil {
			return err
		}

		ctx, cancel := env.WithTimeout(cmd.Context())
		defer cancel()

		return once.explain(env.WithAnyNode(ctx, &o, func(c cli.Client) error {
			key := []byte(args[0])
			if isConditional {
				return putIf(ctx, env, c, key, value, when,
					once.apply(e.apply(client.WriteOptions{})))
			}

			options, err := o.Write(durability)
			if err != nil {
				return err
			}

			// The argument false makes it a put and not a delete.
			w, err := writeKey(ctx, env, c, key, value, false, once.apply(e.apply(options)))
			switch {
			case err != nil || env.Output != cli.OutputJSON:
				return err
			case c.Standalone != nil:
				return env.PrintJSON(storedJSON{jsonform.KeyJSON(key), len(value),
					durability.String(), base64.RawURLEncoding.EncodeToString(w.Context),
					w.Version})
			}
			return env.PrintJSON(makeWrittenJSON(key, w))
		}))
	}

	return cmd
}

// writeKey is cli.Client.Write. JSON output includes the context of the write, so it cannot use the
// basic requests of a standalone node, which return none.
func writeKey(ctx context.Context, env *cli.Env, c cli.Client, key, value []byte, isDelete bool,
	o client.WriteOptions) (client.Written, error) {
	switch {
	case c.Standalone == nil || env.Output != cli.OutputJSON:
		return c.Write(ctx, key, value, isDelete, o)
	case isDelete:
		return c.Delete(ctx, key, o)
	}
	return c.Put(ctx, key, value, o)
}

// storedJSON is the JSON result of a put to a standalone node.
type storedJSON struct {
	jsonform.PairJSON
	Bytes      int    `json:"bytes"`
	Durability string `json:"durability"`
	Context    string `json:"context,omitempty"`
	Version    uint64 `json:"version,omitempty"` // in a linearizable bucket
}

// writtenJSON is the JSON result of a delete, or of a put to a cluster.
type writtenJSON struct {
	jsonform.PairJSON
	Context string        `json:"context,omitempty"`
	Nodes   []ring.NodeID `json:"nodes,omitempty"`
	Version uint64        `json:"version,omitempty"` // in a linearizable bucket
}

func makeWrittenJSON(key []byte, w client.Written) writtenJSON {
	return writtenJSON{jsonform.KeyJSON(key), base64.RawURLEncoding.EncodeToString(w.Context),
		w.Nodes, w.Version}
}

// readValue reads a value from stdin. It fails if the value exceeds the maximum size.
func readValue(env *cli.Env) ([]byte, error) {
	value, err := io.ReadAll(io.LimitReader(env.Stdin, lsm.MaxValueBytes+1))
	if err != nil {
		return nil, fmt.Errorf("read the value from stdin: %w", err)
	}
	if len(value) > lsm.MaxValueBytes {
		return nil, cli.Usagef("the value on stdin is too long: must be at most %d bytes",
			lsm.MaxValueBytes)
	}
	return value, nil
}
