package door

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
func (t *try) check() error {
	isRead := func(k *tryKey) bool { return k.isRead }
	if t.rules.IsAtOnce && len(t.order) > 1 && slices.ContainsFunc(t.order, isRead) {
		return ErrSeveralKeys
	}
	for _, k := range t.order {
		op := wire.Op{Kind: wire.KindWrite, Key: k.key, Value: k.next.Value}
		err := op.Check()
		if err != nil && t.isStandalone() { // which accepts larger keys and values
			err = op.CheckAlone()
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func (t *try) isStandalone() bool {
	_, err := t.store.Ring(t.ctx)
	return errors.Is(err, client.ErrNoCluster)
}

// commit sends the writes, several at a time, and stops after the first failure. It returns false
// if another client changed a key after it was read: the commands must then run again.
func (t *try) commit() (isDone bool, err error) {
	isDone = true
	for part := range slices.Chunk(t.order, AbreastMost) {
		errs := make([]error, len(part))
		Abreast(len(part), func(i int) {
			if !part[i].isDone {
				errs[i] = writeError(t.keep(part[i]))
			}
		})
		for i, k := range part {
			other, isOther := errors.AsType[*client.ConditionError](errs[i])
			switch {
			case errs[i] == nil:
				k.isDone, t.hasWritten = true, true
			case isOther && !IsInDoubt(errs[i]):
				isDone = false
				k.was = replication.Held{Value: other.Value, Expires: int64(other.Expires),
					Version: other.Version}
			case !IsInDoubt(err): // a refusal must not hide a write that is in doubt
				err = errs[i]
			}
		}
		if err != nil {
			return false, err
		}
	}
	return isDone, nil
}

// keep sends the write of one key.
func (t *try) keep(k *tryKey) (err error) {
	var o client.WriteOptions
	if k.next.Expires > 0 {
		o.Expires = time.UnixMilli(k.next.Expires)
	}
	isGone, when := k.next.Version == 0, client.IfVersion(k.was.Version)
	isFree := !k.isRead || t.rules.IsLoose && !k.isExact
	if isFree && k.isRead {
		o.Context = k.context
	}
	switch {
	case isFree && isGone:
		_, err = t.store.Delete(t.ctx, k.key, o)
	case isFree:
		_, err = t.store.Put(t.ctx, k.key, k.next.Value, o)
	case isGone:
		err = t.store.DeleteIf(t.ctx, k.key, when)
	default:
		_, err = t.store.PutIf(t.ctx, k.key, k.next.Value, when, o)
	}
	return err
}

// Add has the store add to a counter. Unlike Try, it does not conflict with concurrent increments.
func Add(ctx context.Context, s Store, key []byte, by int64) (sum int64, err error) {
	sum, err = s.Add(ctx, key, by, client.WriteOptions{})
	return sum, writeError(err)
}
