package executor

import (
	"context"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/replication/client"
)

// blindPut is a buffered write for which isBlindPut is true.
type blindPut struct {
	txn *eachKey
	key *entry
}

// isBlindPut reports whether the buffered write sets a key that the transaction has not read.
func (k *entry) isBlindPut() bool { return !k.isRead && k.next.Version > 0 }

// putTogether sends blind puts as multi-key requests, and returns their errors as classified by
// writeError.
func putTogether(ctx context.Context, s frontend.Store, all []blindPut) []error {
	writes, errs := make([]client.Write, len(all)), make([]error, len(all))
	for i, w := range all {
		writes[i] = client.Write{Key: w.key.key, Value: w.key.next.Value, Options: w.key.options()}
	}
	s.PutEach(ctx, writes, func(i int, w client.Written, err error) {
		if errs[i] = err; err == nil {
			all[i].key.report(w.Version)
		}
	})
	var past []int // their expiry time has passed, which makes them deletes
	for i, err := range errs {
		if errs[i] = writeError(err); isPast(err) {
			past = append(past, i)
		}
	}
	frontend.Concurrently(len(past), func(j int) {
		w := all[past[j]]
		errs[past[j]] = writeError(w.txn.send(w.key))
	})
	return errs
}
