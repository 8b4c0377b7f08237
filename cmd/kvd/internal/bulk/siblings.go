package bulk

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"iter"
	"slices"

	"golang.org/x/sync/errgroup"

	"kvd/cmd/kvd/internal/display"
	"kvd/cmd/kvd/internal/formats"
	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/jsonform"
	"kvd/replication/client"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

const (
	// maxHeldBytes ends a round of a siblingLoader. Each value counts as heldValueBytes more than
	// its size.
	maxHeldBytes   = 32 << 20
	heldValueBytes = 128
	siblingWriters = 32 // each has one request in flight
)

// siblingLoader imports the keys that have siblings. No batch can hold such a key, because its
// values must be written one by one with the same causal context.
//
// The last pair of a key wins, but the writers of batches do not tell when an earlier pair has
// arrived. The input is therefore imported in rounds. In a round, the loader holds the pairs with
// siblings back, and writes them after all others. Most inputs are a single round.
type siblingLoader struct {
	im    *Importer
	held  map[string]formats.Pair // by key; only until a later pair replaces it
	bytes int
}

// run is Run for an input without large hashes; see hashLoader.
func (im *Importer) run(ctx context.Context, walk walkFunc) error {
	reading, stopReading := context.WithCancel(ctx)
	var readErr error
	next, stop := iter.Pull(func(yield func(formats.Pair) bool) {
		readErr = walk(reading, func(it formats.Pair) error {
			if !yield(it) {
				return context.Canceled
			}
			return nil
		}, im.Report)
	})
	defer stop()
	defer stopReading()

	l := siblingLoader{im: im, held: map[string]formats.Pair{}}
	hasEnded := false
	round := func(ctx context.Context, emit func(formats.Pair) error, _ *Report) error {
		defer context.AfterFunc(ctx, stopReading)() // a failed write must not wait for a pipe
		for l.bytes < maxHeldBytes {
			it, ok := next()
			if !ok {
				hasEnded = true
				return readErr
			}
			if err := l.offer(ctx, it, emit); err != nil {
				return err
			}
		}
		return nil
	}

	for !hasEnded {
		if err := im.runBatches(ctx, round); err != nil {
			return err
		}
		if err := l.flush(ctx); err != nil {
			return err
		}
	}
	return nil
}

// offer holds a pair back if it has siblings, and passes any other pair to emit.
func (l *siblingLoader) offer(ctx context.Context, it formats.Pair,
	emit func(formats.Pair) error) error {
	it = withoutExpired(it)
	earlier, isHeld := l.held[string(it.Key)]
	if !isHeld && len(it.Siblings) == 0 {
		return emit(it)
	}

	refusal, err := l.im.refusal(ctx, it)
	if err != nil {
		return err
	}
	if refusal != nil {
		l.im.skip(it, refusal, refusal != errExpired)
		return nil
	}

	if isHeld {
		delete(l.held, string(it.Key))
		l.count(earlier, true) // like any other pair that a later one replaces
	}
	if len(it.Siblings) == 0 {
		return emit(it)
	}

	it.Key = bytes.Clone(it.Key)
	l.held[string(it.Key)] = it
	for _, s := range siblingsOf(it) {
		l.bytes += len(it.Key) + len(s.Value) + heldValueBytes
	}
	return nil
}

// withoutExpired removes the expired values of a pair, which are no loss. If all have expired, it
// leaves one, so that the pair is reported as expired.
func withoutExpired(it formats.Pair) formats.Pair {
	if len(it.Siblings) == 0 {
		return it
	}
	live := slices.DeleteFunc(siblingsOf(it), func(s jsonform.Sibling) bool {
		return hasExpired(s.Expires)
	})
	it.Siblings = nil
	if len(live) > 0 {
		it.Value, it.Expires, it.Siblings = live[0].Value, live[0].Expires, live[1:]
		it.Size = int64(len(it.Value))
	}
	return it
}

// siblingsOf returns all values of a pair, the newest first.
func siblingsOf(it formats.Pair) []jsonform.Sibling {
	return append([]jsonform.Sibling{{Value: it.Value, Expires: it.Expires}}, it.Siblings...)
}

func (l *siblingLoader) storedKey(it formats.Pair) []byte {
	return append([]byte(l.im.Options.Prefix), it.Key...)
}

// count reports a pair as written, or else as already present.
func (l *siblingLoader) count(it formats.Pair, isWritten bool) {
	key := l.storedKey(it)
	if isWritten {
		l.im.Report.Wrote(key, it.Value)
	} else {
		l.im.Report.found(key, it.Value)
	}
	for _, s := range it.Siblings {
		l.im.Report.addSiblings(key, [][]byte{s.Value}, isWritten)
	}
	l.im.Progress.Add(len(it.Value))
}

// flush durably writes the pairs that are held back.
func (l *siblingLoader) flush(ctx context.Context) error {
	l.bytes = 0
	if len(l.held) == 0 {
		return nil
	}

	group, running := errgroup.WithContext(ctx)
	group.SetLimit(siblingWriters)
	for _, it := range l.held {
		group.Go(func() error {
			if err := l.write(running, it); err != nil {
				return fmt.Errorf("write the siblings of %s: %w (continue with --resume)",
					display.Abbreviate(it.Key), err)
			}
			return nil
		})
	}

	clear(l.held)
	if err := group.Wait(); err != nil {
		return err
	}
	return l.im.syncStore(ctx)
}

// refusal returns the reason why the store will not get all values of a pair, or nil. Such a pair
// must not replace an earlier one, or any stored value. The key must not have the prefix of the
// import yet. err is set if the store cannot be asked.
func (im *Importer) refusal(ctx context.Context, it formats.Pair) (refusal, err error) {
	it.Key = append([]byte(im.Options.Prefix), it.Key...)
	if _, refusal = im.loadChecked(it); refusal != nil || len(it.Siblings) == 0 {
		return refusal, nil
	}

	if im.rules == nil {
		rules, err := im.Store.Rules(ctx)
		if err != nil {
			return nil, fmt.Errorf("read the bucket rules: %w", err)
		}
		im.rules = &rules
	}
	return im.rules.checkSiblings(it), nil
}

// StoreRules decide which siblings a store can hold.
type StoreRules struct {
	buckets  ring.Rules
	replicas int // the replication factor
}

// checkSiblings returns the reason why the store cannot hold the siblings of a pair, or nil.
func (r StoreRules) checkSiblings(it formats.Pair) error {
	if policy, _ := r.buckets.Of(it.Key); policy != version.KeepSiblings {
		return fmt.Errorf("the key has siblings, which its bucket cannot hold with the rule %v; "+
			"use a bucket with the rule siblings, or keep only one value", policy)
	}

	var all version.Object
	for _, s := range siblingsOf(it) {
		all.Siblings = append(all.Siblings, version.Sibling{Value: s.Value})
	}
	if len(all.Siblings) > version.MaxSiblings ||
		all.SiblingsBytes() > version.ShareBytes(r.replicas) {
		return errSiblingsTooLarge
	}
	return nil
}

var (
	errSiblingsTooLarge = errors.New("the key has more or larger siblings than writes can " +
		"create; merge them in the source")
	errLegacyLayout = errors.New("the key has siblings, which a data directory with the legacy " +
		"layout cannot hold; migrate it with kvd adopt")
	errSiblingsNeedRead = errors.New("the key has siblings, whose import requires read access, " +
		"also with --verify=false; import it as a user who may read the key")
)

// write replaces the values of a key with those of a pair.
func (l *siblingLoader) write(ctx context.Context, it formats.Pair) error {
	key, values := l.storedKey(it), siblingsOf(it)
	there, err := l.im.Store.Read(ctx, key)
	switch {
	case errors.Is(err, client.ErrDenied): // only a read returns the causal context
		l.im.skip(it, errSiblingsNeedRead, true) // true: it is a failure
		return nil
	case err != nil:
		return err
	case len(there.Context) == 0:
		l.im.skip(it, errLegacyLayout, true) // true: it is a failure
		return nil
	case l.im.Options.Resume && hasExactly(there, values):
		l.count(it, false)
		return nil
	}

	l.im.hasSent.Store(true)
	if len(there.All) > 0 && !isCluster(l.im.Store) {
		// On a standalone node a context identifies values by their bytes, so it would also cover
		// the equal values that are written here. Delete the old values first.
		err = l.im.Store.Replace(ctx, key, there.Context, nil)
		if err == nil {
			there, err = l.im.Store.Read(ctx, key)
		}
	}

	for _, s := range slices.Backward(values) { // write the most recent value last
		if err != nil {
			break
		}
		err = l.im.Store.Replace(ctx, key, there.Context, &s)
		if errors.Is(err, wire.ErrBadRequest) && hasExpired(s.Expires) {
			err = nil
		}
	}

	if err == nil && l.im.Options.Verify {
		err = l.verify(ctx, key, values)
	}
	if err == nil {
		l.count(it, true)
	}
	return err
}

func (l *siblingLoader) verify(ctx context.Context, key []byte, values []jsonform.Sibling) error {
	there, err := l.im.Store.Read(ctx, key)
	if err != nil {
		return err
	}
	if !hasExactly(there, values) {
		return errors.New("the stored values differ from the imported values; another client may " +
			"be writing this key")
	}
	l.im.Report.Verify(1)
	return nil
}

// hasExactly reports whether a read has returned the given values and no others, apart from those
// that have expired. A read returns equal values once, with the latest of their expiry times.
func hasExactly(there client.Values, values []jsonform.Sibling) bool {
	for i, value := range there.All {
		if !slices.ContainsFunc(values, func(s jsonform.Sibling) bool {
			return bytes.Equal(s.Value, value) &&
				s.Expires.UnixMilli() == frontend.ExpiryOf(there, i).UnixMilli()
		}) {
			return false
		}
	}
	return !slices.ContainsFunc(values, func(s jsonform.Sibling) bool {
		isThere := slices.ContainsFunc(there.All, func(v []byte) bool {
			return bytes.Equal(v, s.Value)
		})
		return !isThere && !hasExpired(s.Expires)
	})
}

// addSiblings adds the further values of a pair that was just counted.
func (r *Report) addSiblings(key []byte, values [][]byte, isWritten bool) {
	for _, value := range values {
		sum := pairSum(key, value)
		r.mu.Lock()
		r.sum += sum
		if isWritten {
			r.Bytes += int64(len(value))
		}
		r.mu.Unlock()
	}
}
