package commands

import (
	"github.com/spf13/cobra"

	"kvd/cmd/kvd/internal/cli"
	"kvd/replication/client"
)

func delCommand(env *cli.Env) *cobra.Command {
	var durability cli.DurabilityFlag
	var o cli.Consistency   // --consistency and related flags
	var only condition      // the --if-* flags
	var once idempotencyKey // --idempotency-key
	var many rangeDelete    // the flags that select a range of keys
	cmd := &cobra.Command{
		Use:        "del [KEY]",
		SuggestFor: []string{"delete", "rm"},
		Short:      "Delete a key or a range of keys",
		Long: `Del deletes KEY. Deleting a key that does not exist is not an error.

With --context, del deletes only the values that an earlier "kvd get -o json" returned. The --if-*
flags make the deletion conditional and require a key in a linearizable bucket (see "kvd bucket").
If the condition is not met, nothing is deleted and the exit code is 4.

With --prefix, --from, --to or --all instead of KEY, del counts the selected keys and asks for
confirmation. It then deletes them one by one, with strict quorums even in a sloppy bucket, unless
you add --sloppy. A key that is written meanwhile may or may not be deleted. If the command fails,
run it again. --from or --to alone selects keys of every bucket, and therefore requires --all.`,
		Example: "  kvd del greeting\n" +
			"  kvd del atomic/leader --if-value n1    # only if the value is still n1\n" +
			"  kvd del --prefix 'chat/{room7}' --dry-run",
		Args: checkDelArgs,
	}

	env.AddClientFlags(cmd)
	cli.AddDurabilityFlag(cmd, &durability)
	cli.AddConsistencyFlags(cmd, &o, false, true) // the flags of a write, not those of a read
	only.addFlags(cmd)
	once.addFlag(cmd)
	many.addFlags(cmd)

	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		when, isConditional, err := only.when()
		if err != nil {
			return err
		}
		if len(args) == 0 {
			if isConditional || cmd.Flags().Changed("context") {
				return cli.Usagef("--context and the --if-* flags apply to a single key")
			}
			if once != "" {
				return cli.Usagef("--idempotency-key applies to a single key")
			}
			return many.run(cmd, env, &o, durability)
		}

		key := []byte(args[0])
		ctx, cancel := env.WithTimeout(cmd.Context())
		defer cancel()
		// If the outcome is unknown, explain adds the hint that an idempotency key allows a retry.
		return once.explain(env.WithAnyNode(ctx, &o, func(c cli.Client) error {
			if isConditional {
				return deleteIf(ctx, env, c, key, when, once.apply(client.WriteOptions{}))
			}
			options, err := o.Write(durability)
			if err != nil {
				return err
			}
			w, err := writeKey(ctx, env, c, key, nil, true, once.apply(options)) // true: delete
			if err != nil || env.Output != cli.OutputJSON {
				return err
			}
			return env.PrintJSON(makeWrittenJSON(key, w))
		}))
	}
	return cmd
}
