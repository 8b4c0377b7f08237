package executor

import (
	"kvd/cmd/kvd/internal/frontend"
	"kvd/replication/client"
)

// A command that runs key by key (see eachKey) normally sends one request for each write. Blind
// puts, such as those of MSET, need no condition, so they can share requests.

// isBlindPut reports whether the buffered write sets a key that the transaction has not read.
func (k *entry) isBlindPut() bool { return !k.isRead && k.next.Version > 0 }

// putTogether sends blind puts as multi-key requests, and returns their errors as classified by
// writeError.
func (t *eachKey) putTogether(all []*entry) []error {
	writes := make([]client.Write, len(all))
	errs := make([]error, len(all))
	for i, k := range all {
		writes[i] = client.Write{Key: k.key, Value: k.next.Value, Options: k.options()}
	}

	t.store.PutEach(t.ctx, writes, func(i int, w client.Written, err error) {
		errs[i] = err
		if err == nil {
			all[i].report(w.Version)
		}
	})

	var past []int // their expiry time has passed, which makes them deletes
	for i, err := range errs {
		errs[i] = writeError(err)
		if isPast(err) {
			past = append(past, i)
		}
	}

	// The method send turns each of these puts into a delete.
	frontend.Concurrently(len(past), func(j int) {
		errs[past[j]] = writeError(t.send(all[past[j]]))
	})
	return errs
}
