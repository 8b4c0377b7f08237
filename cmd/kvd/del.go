package main

import (
	"github.com/spf13/cobra"

	"kvd/replication"
)

func (p *program) delCommand() *cobra.Command {
	var durability durabilityFlag
	var o consistency
	var only condition
	cmd := &cobra.Command{
		Use:   "del KEY",
		Short: "Delete a key",
		Long: `Del deletes KEY. Deleting a key that does not exist is not an error.

With --context, del deletes only the values that an earlier "kvd get -o json" returned. The --if-*
flags make the deletion conditional and require a key in a linearizable bucket (see "kvd bucket").
If the condition is not met, nothing is deleted and the exit code is 4.`,
		Example: "  kvd del greeting\n" +
			"  kvd del atomic/leader --if-value n1    # only if the value is still n1",
		Args: exactly(1, "a key"),
	}
	p.addClientFlags(cmd)
	addDurabilityFlag(cmd, &durability)
	addConsistencyFlags(cmd, &o, false, true)
	only.addFlags(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		key := []byte(args[0])
		when, isConditional, err := only.when()
		if err != nil {
			return err
		}
		ctx, cancel := p.whole(cmd.Context())
		defer cancel()
		return p.withValues(ctx, &o, func(n aloneNode) error {
			if isConditional {
				return n.explain(p.deleteIf(ctx, n.values, key, when))
			}
			options, err := o.write(durability)
			if err != nil {
				return err
			}
			err = n.delete(ctx, key, options)
			if err != nil || p.output != outputJSON {
				return err
			}
			return p.printJSON(keyJSON(key))
		}, func(c *replication.ClusterClient) error {
			if isConditional {
				return p.deleteIf(ctx, c, key, when)
			}
			options, err := o.write(durability)
			if err != nil {
				return err
			}
			p.seeBefore(ctx, c, key, &options)
			w, err := c.Delete(ctx, key, options)
			if err != nil || p.output != outputJSON {
				return err
			}
			return p.printJSON(makeWrittenJSON(key, w))
		})
	}
	return cmd
}
