package commands

import (
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/display"
	"kvd/cmd/kvd/internal/jsonform"
	"kvd/replication/client"
)

const txnHelp = `Txn checks conditions, reads keys and writes keys in one atomic step.
If all conditions are met, all writes are applied. Otherwise nothing is written and the exit code
is 4. In both cases, the keys of --get are printed as they were before the writes.

All keys must be in linearizable buckets (see "kvd bucket"), such as the keys that start with
"atomic/".

The --if-*, --get, --put, --add and --del flags can be repeated. In KEY=VALUE, the key ends at the
first "=". --add prints the sum, and a key without a value counts as 0 for it and for the bounds.
--ttl and --expires apply to every --put and --add.

For keys that contain "=", binary data or separate expiry times, give the transaction as JSON in
FILE, or on stdin if FILE is "-". The format is that of POST /v1/txn in the HTTP API.`

const txnExample = `  kvd txn --if-absent atomic/alice --put atomic/alice=100 --put atomic/bob=0
  kvd txn --if-at-least atomic/alice=30 --add atomic/alice=-30 --add atomic/bob=30
  kvd txn --get atomic/alice --get atomic/bob    # read both at the same moment
  echo '{"writes":[{"key":"atomic/a=b","value":"v","ttl":"1h"}]}' | kvd txn -`

func txnCommand(env *cli.Env) *cobra.Command {
	var flags txnFlags
	var once idempotencyKey
	cmd := &cobra.Command{
		Use:     "txn [FILE]",
		Short:   "Check, read and write several keys in one transaction",
		Long:    txnHelp,
		Example: txnExample,
		Args: func(_ *cobra.Command, args []string) error {
			if len(args) > 1 {
				return cli.Usagef("takes at most one file, got %d arguments; write a value as "+
					"--put KEY=VALUE", len(args))
			}
			return nil
		},
	}

	env.AddClientFlags(cmd)
	flags.add(cmd)
	once.addFlag(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		txn, err := flags.transaction(env, args)
		if err != nil {
			return err
		}

		txn.IdempotencyKey = string(once)
		ctx, cancel := env.WithTimeout(cmd.Context())
		defer cancel()

		return env.WithAnyNode(ctx, nil, func(c cli.Client) error {
			result, err := c.Transact(ctx, txn)
			if errors.Is(err, client.ErrInDoubt) {
				return once.explain(txnInDoubtError{err})
			}
			return errors.Join(err, printTxn(env, txn, result, err))
		})
	}

	return cmd
}

// txnInDoubtError is a client.ErrInDoubt with a hint for a transaction. The default hint of package
// cli concerns a single put or del, and calls a retry safe.
type txnInDoubtError struct{ error }

func (e txnInDoubtError) Unwrap() error { return e.error }

func (txnInDoubtError) Hint() string {
	return "either all writes were applied or none; read the keys before you repeat the transaction"
}

// printTxn prints the outcome of a transaction, unless it has failed for a reason other than a
// check.
func printTxn(env *cli.Env, txn client.Txn, result client.TxnResult, failure error) error {
	object, ok := jsonform.MakeTxnResultJSON(txn, result, failure)
	switch {
	case ok && env.Output == cli.OutputJSON:
		return env.PrintJSON(object)
	case !ok:
		return nil
	}

	if unmet, ok := errors.AsType[*client.CheckError](failure); ok {
		result = unmet.TxnResult
	}

	keys, states := slices.Clone(txn.Reads), slices.Clone(result.Reads)
	for i, s := range result.Writes {
		if txn.Writes[i].Add {
			keys, states = append(keys, txn.Writes[i].Key), append(states, s)
		}
	}
	if len(states) == 0 {
		return nil
	}

	table := env.NewTable("KEY", "VERSION", "VALUE")
	for i, s := range states {
		key, value := string(keys[i]), string(s.Value)
		if env.Output == cli.OutputTable {
			key, value = display.Printable(keys[i]), display.Printable(s.Value)
			if s.Version == 0 {
				value = "(no value)"
			}
		}
		table.Add(nil, key, strconv.FormatUint(s.Version, 10), value)
	}
	return table.Flush()
}

// txnFlags collects a transaction in the order of the command line.
type txnFlags struct {
	txn    client.Txn
	expiry expiry
}

// repeatedFlag is a flag that calls set for each occurrence.
type repeatedFlag struct {
	form string // of its value, such as KEY or KEY=VALUE
	set  func(key []byte, value string) error
}

func (f repeatedFlag) String() string { return "" }

func (f repeatedFlag) Type() string { return f.form }

func (f repeatedFlag) Set(text string) error {
	if !strings.Contains(f.form, "=") {
		return f.set([]byte(text), "")
	}
	key, value, ok := strings.Cut(text, "=")
	if !ok {
		return fmt.Errorf("must have the form %s", f.form)
	}
	return f.set([]byte(key), value)
}

// withInteger adapts set to a flag of the form KEY=N.
func withInteger(set func(key []byte, n int64) error) func(key []byte, value string) error {
	return func(key []byte, text string) error {
		n, err := strconv.ParseInt(text, 10, 64)
		if err != nil {
			return errors.New("must have the form KEY=N, where N is a signed 64-bit integer")
		}
		return set(key, n)
	}
}

func (t *txnFlags) add(cmd *cobra.Command) {
	add := func(name, form, usage string, set func(key []byte, value string) error) {
		cmd.Flags().Var(repeatedFlag{form, set}, name, usage)
	}
	check := func(key []byte, when client.Condition) error {
		t.txn.Checks = append(t.txn.Checks, client.Check{Key: key, If: when})
		return nil
	}
	checkNumber := func(when func(uint64) client.Condition) func([]byte, string) error {
		return func(key []byte, text string) error {
			n, err := strconv.ParseUint(text, 10, 64)
			if err != nil {
				return errors.New("must have the form KEY=N, where N is an unsigned integer")
			}
			return check(key, when(n))
		}
	}

	write := func(w client.TxnWrite) error {
		t.txn.Writes = append(t.txn.Writes, w)
		return nil
	}
	const only = "write only if the key "
	add("if-absent", "KEY", only+"does not exist",
		func(key []byte, _ string) error { return check(key, client.IfAbsent) })
	add("if-present", "KEY", only+"exists",
		func(key []byte, _ string) error { return check(key, client.IfPresent) })
	add("if-value", "KEY=VALUE", only+"has this value",
		func(key []byte, value string) error { return check(key, client.IfValue([]byte(value))) })
	add("if-version", "KEY=N", only+"has this version; 0 is the same as --if-absent",
		checkNumber(client.IfVersion))
	add("if-revision", "KEY=N", only+"has this revision, as shown by --get with -o json",
		checkNumber(client.IfRevision))
	add("if-at-least", "KEY=N", only+"has an integer of N or more",
		withInteger(func(key []byte, n int64) error { return check(key, client.IfAtLeast(n)) }))
	add("if-at-most", "KEY=N", only+"has an integer of N or less",
		withInteger(func(key []byte, n int64) error { return check(key, client.IfAtMost(n)) }))
	add("get", "KEY", "print the key as it is before the writes", func(key []byte, _ string) error {
		t.txn.Reads = append(t.txn.Reads, key)
		return nil
	})
	add("put", "KEY=VALUE", "set the value of the key", func(key []byte, value string) error {
		return write(client.TxnWrite{Key: key, Value: []byte(value)})
	})
	add("add", "KEY=N", "add N to the integer of the key, and print the sum",
		withInteger(func(key []byte, n int64) error {
			return write(client.TxnWrite{Key: key, Add: true, By: n})
		}))
	add("del", "KEY", "delete the key",
		func(key []byte, _ string) error { return write(client.TxnWrite{Key: key, Delete: true}) })
	t.expiry.addFlags(cmd)
}

// transaction returns the transaction that the flags describe, or the one in the file args[0].
func (t *txnFlags) transaction(env *cli.Env, args []string) (client.Txn, error) {
	hasFlags := len(t.txn.Checks)+len(t.txn.Reads)+len(t.txn.Writes) > 0
	hasPut := false
	for i := range t.txn.Writes {
		if w := &t.txn.Writes[i]; !w.Delete {
			w.TTL = time.Duration(t.expiry.ttl)
			w.Expires = time.Time(t.expiry.expires)
			hasPut = true
		}
	}

	switch {
	case t.expiry.isGiven() && !hasPut:
		return t.txn, cli.Usagef("--ttl and --expires apply only to --put and --add")
	case len(args) > 0 && hasFlags:
		return t.txn, cli.Usagef("takes either flags or a file, but got both flags and %q; write "+
			"a value as --put KEY=VALUE", args[0])
	case len(args) > 0:
		return readTxn(env, args[0])
	case !hasFlags:
		return t.txn, cli.Usagef("the transaction is empty; use flags such as --put and --get, " +
			"or name a file")
	}

	return t.txn, nil
}

// maxTxnFileBytes fits the largest transaction in base64.
const maxTxnFileBytes = 16 << 20

func readTxn(env *cli.Env, path string) (client.Txn, error) {
	var in io.Reader = env.Stdin
	if path != "-" {
		f, err := os.Open(path)
		if err != nil {
			return client.Txn{}, cli.Usagef("read the transaction: %v", err)
		}
		defer f.Close()
		in = f
	}

	text, err := io.ReadAll(io.LimitReader(in, maxTxnFileBytes+1))
	if err != nil {
		return client.Txn{}, fmt.Errorf("read the transaction: %w", err)
	}
	if len(text) > maxTxnFileBytes {
		return client.Txn{}, cli.Usagef("the transaction exceeds %d bytes", maxTxnFileBytes)
	}

	txn, err := jsonform.ParseTxn(text)
	if err != nil {
		return txn, cli.Usagef("invalid transaction: %v", err)
	}
	return txn, nil
}
