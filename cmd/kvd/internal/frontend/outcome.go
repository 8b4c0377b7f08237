package frontend

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"kvd/lsm/kv"
	"kvd/replication/client"
)

// IsInDoubt reports whether a command that failed with err may have taken effect, wholly or in
// part. After every other error of the executor, nothing was written.
func IsInDoubt(err error) bool {
	return errors.Is(err, client.ErrInDoubt) || errors.Is(err, kv.ErrInDoubt)
}

// PartlyApplied is the error of a command that failed after it had written some of its keys. It
// does not wrap the cause, which on its own would mean "not executed".
func PartlyApplied(cause error) error {
	return fmt.Errorf("%w: some of the keys were written before this error: %s", client.ErrInDoubt,
		cause.Error())
}

// CommandErrorText is ErrorText for the Redis and memcached front ends. Their clients cannot choose
// the bucket of a key, so the advice of the store on ErrNotLinearizable would not help them.
func CommandErrorText(err error) string {
	if errors.Is(err, client.ErrNotLinearizable) {
		return ErrorText(client.ErrNotLinearizable) + "; to convert the bucket of this front " +
			"end, which is atomic by default, see: kvd bucket set --help"
	}
	return ErrorText(err)
}

// ErrorText returns the message of an error of the store without package prefixes. A few errors
// keep theirs, because released clients compare the text.
func ErrorText(err error) string {
	parts := slices.DeleteFunc(strings.Split(err.Error(), ": "), func(part string) bool {
		return part == "replication" || part == "lsm" || part == "node"
	})
	return strings.Join(parts, ": ")
}
