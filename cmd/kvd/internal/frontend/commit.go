package frontend

import (
	"context"
	"errors"
	"slices"
	"time"

	"kvd/replication"
	"kvd/replication/client"
	"kvd/replication/wire"
)

// check rejects a write set that the store would accept only in part.
func (t *optimisticTxn) check() error {
	isRead := func(k *txnKey) bool { return k.usedIn == t.runs }
	if t.needs.IsAtomic && len(t.order) > 1 && slices.ContainsFunc(t.order, isRead) {
		return ErrSeveralKeys
	}
	for _, k := range t.order {
		op := wire.Op{Kind: wire.KindWrite, Key: k.key, Value: k.next.Value}
		err := op.Check()
		if err != nil && t.isStandalone() { // a standalone node accepts larger keys and values
			err = op.CheckAlone()
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func (t *optimisticTxn) isStandalone() bool {
	_, err := t.store.Ring(t.ctx)
	return errors.Is(err, client.ErrNoCluster)
}

// commit sends the writes, several at a time, and stops after the first failure. It returns false
// if a key changed or expired after it was read: the commands must then run again.
func (t *optimisticTxn) commit() (isDone bool, err error) {
	isDone = true
	for rest := t.order; len(rest) > 0; {
		part, errs := t.sendNext(rest)
		rest = rest[len(part):]
		for i, k := range part {
			switch {
			case k.isDone:
			case errs[i] == nil:
				k.isDone, t.hasWritten = true, true
				t.progressed()
			case t.isConflict(k, errs[i]):
				isDone = false
			case !IsInDoubt(err): // a rejection must not hide a write with an unknown outcome
				err = errs[i]
			}
		}
		if err != nil {
			return false, err
		}
	}
	return isDone, nil
}

// sendNext concurrently sends a prefix of the given writes, and returns it with their errors.
func (t *optimisticTxn) sendNext(order []*txnKey) (part []*txnKey, errs []error) {
	part, areBlindPuts := nextWrites(order)
	if areBlindPuts {
		writes := make([]txnWrite, len(part))
		for i, k := range part {
			writes[i] = txnWrite{t, k}
		}
		return part, putTogether(t.ctx, t.store, writes)
	}
	errs = make([]error, len(part))
	Concurrently(len(part), func(i int) {
		if !part[i].isDone {
			errs[i] = writeError(t.send(part[i]))
		}
	})
	return part, errs
}

// expiryPause limits the rate of retries while this node considers a value expired and the leader
// of its partition, whose clock is slightly behind, does not yet.
const expiryPause = 2 * time.Millisecond

// isConflict reports whether a write was refused because the key is no longer as it was read, and
// prepares the key for the next attempt.
func (t *optimisticTxn) isConflict(k *txnKey, err error) bool {
	other, isOther := errors.AsType[*client.ConditionError](err)
	switch {
	case IsInDoubt(err):
		return false
	case isOther && !k.hasRevision:
		t.bytes += len(other.Value) - len(k.was.Value)
		k.was = replication.Held{Value: other.Value, Expires: int64(other.Expires),
			Version: other.Version}
		return true
	case isPast(err):
		time.Sleep(expiryPause)
	case !isOther:
		return false
	}
	t.bytes -= len(k.was.Value)
	k.isRead, k.hasRevision, k.was = false, false, replication.Held{}
	return true
}

// send writes one key. An expiry that the store finds to be in the past makes the write a delete,
// unless it is the expiry that was read: then the value has expired under the command.
func (t *optimisticTxn) send(k *txnKey) (err error) {
	isBlind := !k.isRead || t.needs.AllowsBlindWrite && !k.isLinearizable
	when := client.IfVersion(k.was.Version)
	if k.hasRevision && k.was.Version == 0 {
		when = client.IfRevision(k.revision)
	}
	var seen []byte
	if isBlind && k.isRead {
		seen = k.context
	}
	if k.next.Version > 0 {
		o := k.options()
		var w client.Written
		if o.Context = seen; isBlind {
			w, err = t.store.Put(t.ctx, k.key, k.next.Value, o)
		} else {
			w, err = t.store.PutIf(t.ctx, k.key, k.next.Value, when, o)
		}
		k.reportVersion(w)
		if !isPast(err) || k.keepsExpiry() {
			return err
		}
	}
	if isBlind {
		_, err = t.store.Delete(t.ctx, k.key, client.WriteOptions{Context: seen})
		return err
	}
	return t.store.DeleteIf(t.ctx, k.key, when)
}

// Add increments a counter in canonical decimal form, inside the store. Unlike Transact, it does
// not conflict with concurrent increments.
func Add(ctx context.Context, s Store, key []byte, by int64) (sum int64, err error) {
	ctx, cancel := context.WithTimeout(ctx, StoreTimeout)
	defer cancel()
	sum, err = s.Add(ctx, key, by, client.WriteOptions{Canonical: true})
	return sum, writeError(err)
}
