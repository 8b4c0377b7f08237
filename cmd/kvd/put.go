package main

import (
	"context"
	"encoding/base64"
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"kvd/lsm"
	"kvd/replication"
	"kvd/replication/wire"
)

const putHelp = `Put sets the value of KEY. If VALUE is "-", the value is read from stdin.
If KEY or VALUE starts with "-", add the argument "--" before it. After "--", a VALUE of "-" is
stored literally.

In a cluster, put first reads the key and then replaces all values that the read returned. With
--context, put replaces only the values that an earlier "kvd get -o json" returned. Values written
after that get command are kept as siblings (concurrent values), unless the bucket of the key has
another rule for concurrent writes (see "kvd bucket"). --context also works on a standalone node.

The --if-* flags make the write conditional. They require a key in a linearizable bucket (see
"kvd bucket"). By default, keys that start with "atomic/" are linearizable, except in a cluster
that was bootstrapped with --cluster. If the condition is not met, nothing is
written and the exit code is 4. The current value and version are then printed on stderr, and with
-o json also on stdout.`

const putExample = `  kvd put greeting 'hello, world'
  kvd put photo - < photo.jpg                       # read the value from stdin
  kvd put session 4711 --ttl 30m                    # expire after 30 minutes
  kvd put atomic/leader n1 --if-absent --ttl 30s    # only one client succeeds
  kvd put -- temperature -5                         # a value that starts with "-"`

func (p *program) putCommand() *cobra.Command {
	var durability durabilityFlag
	var o consistency
	var e expiry
	var only condition
	cmd := &cobra.Command{
		Use:     "put KEY VALUE",
		Short:   "Set the value of a key",
		Long:    putHelp,
		Example: putExample,
		Args:    exactly(2, "a key and a value"),
	}
	p.addClientFlags(cmd)
	addDurabilityFlag(cmd, &durability)
	addConsistencyFlags(cmd, &o, false, true)
	e.addFlags(cmd)
	only.addFlags(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		value := []byte(args[1])
		if dash := cmd.ArgsLenAtDash(); args[1] == "-" && (dash < 0 || dash > 1) {
			var err error
			if value, err = p.readValue(); err != nil {
				return err
			}
		}
		when, isConditional, err := only.when()
		if err != nil {
			return err
		}
		ctx, cancel := p.whole(cmd.Context())
		defer cancel()
		return p.withValues(ctx, &o, func(n aloneNode) error {
			if isConditional {
				var options replication.WriteOptions
				e.fill(&options)
				return n.explain(p.putIf(ctx, n.values, []byte(args[0]), value, when, options))
			}
			options, err := o.write(durability)
			if err != nil {
				return err
			}
			e.fill(&options)
			err = n.put(ctx, []byte(args[0]), value, options)
			if err != nil || p.output != outputJSON {
				return err
			}
			return p.printJSON(struct {
				pairJSON
				Bytes      int    `json:"bytes"`
				Durability string `json:"durability"`
			}{keyJSON([]byte(args[0])), len(value), durability.String()})
		}, func(c *replication.ClusterClient) error {
			if isConditional {
				var options replication.WriteOptions
				e.fill(&options)
				return p.putIf(ctx, c, []byte(args[0]), value, when, options)
			}
			return p.putInCluster(ctx, c, []byte(args[0]), value, &o, durability, &e)
		})
	}
	return cmd
}

// putInCluster writes a value in the place of what a read finds there: somebody who types a value
// means it to be the only one.
func (p *program) putInCluster(ctx context.Context, c *replication.ClusterClient, key,
	value []byte, o *consistency, d durabilityFlag, e *expiry) error {
	options, err := o.write(d)
	if err != nil {
		return err
	}
	e.fill(&options)
	p.seeBefore(ctx, c, key, &options)
	w, err := c.Put(ctx, key, value, options)
	if err != nil || p.output != outputJSON {
		return err
	}
	return p.printJSON(makeWrittenJSON(key, w))
}

// seeBefore gives a write without a context that of a read. When that fails the write replaces
// what its coordinator has.
func (p *program) seeBefore(ctx context.Context, c *replication.ClusterClient, key []byte,
	o *replication.WriteOptions) {
	if o.Context != nil {
		return
	}
	ctx, cancel := half(ctx)
	defer cancel()
	before, err := c.Get(ctx, key, replication.ReadOptions{Level: o.Level, Strict: o.Strict})
	if _, isVersion := wire.VersionOf(before.Context); err == nil && !isVersion {
		o.Context = before.Context // in a linearizable bucket it would be a condition
	}
}

// writtenJSON is what a write to a cluster came to.
type writtenJSON struct {
	pairJSON
	Context string               `json:"context"`
	Nodes   []replication.NodeID `json:"nodes,omitempty"`
	Version uint64               `json:"version,omitempty"` // in a linearizable bucket
}

func makeWrittenJSON(key []byte, w replication.Written) writtenJSON {
	return writtenJSON{keyJSON(key), base64.RawURLEncoding.EncodeToString(w.Context), w.Nodes,
		w.Version}
}

// readValue reads a value from stdin, and no more than a value may have.
func (p *program) readValue() ([]byte, error) {
	value, err := io.ReadAll(io.LimitReader(p.stdin, lsm.MaxValueBytes+1))
	if err != nil {
		return nil, fmt.Errorf("read the value from stdin: %w", err)
	}
	if len(value) > lsm.MaxValueBytes {
		return nil, usagef("the value on stdin is too long: must be at most %d bytes",
			lsm.MaxValueBytes)
	}
	return value, nil
}
