package backup

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"kvd/lsm/tier"
)

// This file wraps the requests to a store, so that they are retried while the store is unavailable.
// A backup or restore can run for hours and must survive lost connections and throttling.

// maxBackoff is the longest delay between retries. The delays add up to about half a minute.
const maxBackoff = 16 * time.Second

// withRetry calls request, and retries it with exponential backoff while it fails with
// tier.ErrAway.
func withRetry(ctx context.Context, request func() error) error {
	for wait := time.Second; ; wait *= 2 {
		err := request()
		if !errors.Is(err, tier.ErrAway) || wait > maxBackoff {
			return err
		}
		select {
		case <-ctx.Done():
			return err
		case <-time.After(wait):
		}
	}
}

func readAt(ctx context.Context, s tier.Store, name string, p []byte, off int64) error {
	return withRetry(ctx, func() error { return s.ReadAt(ctx, name, p, off) })
}

func sizeOf(ctx context.Context, s tier.Store, name string) (size int64, err error) {
	err = withRetry(ctx, func() error {
		size, err = s.Size(ctx, name)
		return err
	})
	return size, err
}

func remove(ctx context.Context, s tier.Store, name string) error {
	return withRetry(ctx, func() error { return s.Delete(ctx, name) })
}

// listObjects returns the objects under a prefix, sorted by name.
func listObjects(ctx context.Context, s tier.Store, prefix string) (all []tier.Object, err error) {
	err = withRetry(ctx, func() error {
		all, err = listOnce(ctx, s, prefix)
		return err
	})
	return all, err
}

// listOwn is like listObjects, but omits the objects of other programs; see isOwn.
func listOwn(ctx context.Context, s tier.Store, prefix string) ([]tier.Object, error) {
	all, err := listObjects(ctx, s, prefix)
	return slices.DeleteFunc(all, func(o tier.Object) bool { return !isOwn(o) }), err
}

// listOnce is listObjects without retries. It sorts the result because not every store does.
func listOnce(ctx context.Context, s tier.Store, prefix string) (all []tier.Object, err error) {
	for o, err := range s.List(ctx, prefix) {
		if err != nil {
			return nil, err
		}
		all = append(all, o)
	}
	slices.SortFunc(all, byName)
	return all, nil
}

func byName(a, b tier.Object) int { return strings.Compare(a.Name, b.Name) }

// findObject searches a sorted listing.
func findObject(all []tier.Object, name string) (tier.Object, bool) {
	if i, ok := slices.BinarySearchFunc(all, tier.Object{Name: name}, byName); ok {
		return all[i], true
	}
	return tier.Object{}, false
}

// inconsistent is the error for an object that a store lists and at the same time reports missing.
func inconsistent(name string) error {
	return fmt.Errorf("%w: inconsistent responses: it lists %s, but reports it missing",
		tier.ErrAway, name)
}

// putSmall writes a small object under a fixed name. A failed attempt may have succeeded in the
// store, so a retry first checks whether the object already has the right contents.
func putSmall(ctx context.Context, s tier.Store, name string, data []byte) error {
	isRetry := false
	return withRetry(ctx, func() error {
		if isRetry && hasContent(ctx, s, name, data) {
			return nil
		}
		isRetry = true
		return s.Put(ctx, name, bytes.NewReader(data), int64(len(data)))
	})
}

func hasContent(ctx context.Context, s tier.Store, name string, data []byte) bool {
	stored := make([]byte, len(data))
	size, err := s.Size(ctx, name)
	return err == nil && size == int64(len(data)) && s.ReadAt(ctx, name, stored, 0) == nil &&
		bytes.Equal(stored, data)
}

// putMark writes an empty object, unless it exists.
func putMark(ctx context.Context, s tier.Store, name string) error {
	switch _, err := sizeOf(ctx, s, name); {
	case errors.Is(err, tier.ErrNotFound):
		return putSmall(ctx, s, name, nil)
	case errors.Is(err, tier.ErrArchived):
		return nil
	default:
		return err
	}
}

// listWithProbe lists a prefix under which the caller has just written the object probe. A listing
// without the probe is stale or truncated, and is retried like an unavailable store. now is the
// probe's modification time, which approximates the current time by the store's clock.
func listWithProbe(ctx context.Context, s tier.Store, prefix, probe string) (
	all []tier.Object, now time.Time, err error) {
	err = withRetry(ctx, func() error {
		all, err = listOnce(ctx, s, prefix)
		if err != nil {
			return err
		}
		o, ok := findObject(all, probe)
		if !ok {
			return fmt.Errorf("%w: incomplete listing: it omits %s, which was just written",
				tier.ErrAway, probe)
		}
		now = o.Written
		if now.IsZero() {
			return errors.New("the object store lists objects without their modification times")
		}
		return nil
	})

	return all, now, err
}

// StoreTime returns the current time by the clock of a store, which it reads by writing and
// deleting a small object. The resolution may be as coarse as one second.
func StoreTime(ctx context.Context, s tier.Store) (time.Time, error) {
	probe := clockPrefix + rand.Text()
	if err := putSmall(ctx, s, probe, nil); err != nil {
		return time.Time{}, err
	}
	_, now, err := listWithProbe(ctx, s, clockPrefix, probe)
	_ = s.Delete(ctx, probe) // on failure, Prune deletes it as an unreferenced file
	return now, err
}
