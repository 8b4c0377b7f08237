package commands

import (
	"errors"

	"github.com/spf13/cobra"

	"kvd/replication/client"
)

// idempotencyKey is the flag --idempotency-key. The node remembers the outcome of a write under
// that key, so a repetition returns the same outcome and is not applied again.
type idempotencyKey string

func (k *idempotencyKey) addFlag(cmd *cobra.Command) {
	cmd.Flags().Var(k, "idempotency-key",
		"a unique string that makes the write safe to repeat; needs a linearizable bucket")
}

func (k *idempotencyKey) String() string { return string(*k) }

func (k *idempotencyKey) Type() string { return "string" }

// Set refuses an empty key, so that an unset shell variable does not remove the protection.
func (k *idempotencyKey) Set(text string) error {
	if text == "" {
		return errors.New("must not be empty; use a random string, such as a UUID")
	}
	*k = idempotencyKey(text)
	return nil
}

func (k idempotencyKey) apply(o client.WriteOptions) client.WriteOptions {
	o.IdempotencyKey = string(k)
	return o
}

// explain replaces the hint for an unknown outcome, if the write has an idempotency key.
func (k idempotencyKey) explain(err error) error {
	if k != "" && errors.Is(err, client.ErrInDoubt) {
		return repeatableError{err}
	}
	return err
}

type repeatableError struct{ error }

func (e repeatableError) Unwrap() error { return e.error }

func (repeatableError) Hint() string {
	return "the write may have been applied; repeat the command with the same --idempotency-key"
}
