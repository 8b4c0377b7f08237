package s3

import (
	"context"
	"sync"
	"time"

	"github.com/minio/minio-go/v7/pkg/credentials"
)

const (
	// fetchTimeout limits one attempt to get credentials, with all of its requests.
	fetchTimeout = 10 * time.Second

	// fetchPause is the minimum time between two attempts. Requests that arrive during the pause
	// get the result of the last attempt.
	fetchPause = time.Second

	// earlyRetryPause replaces fetchPause while the previous credentials are still usable.
	earlyRetryPause = 15 * time.Second

	// keyReloadInterval is the time after which keys that do not expire are read again.
	keyReloadInterval = time.Minute
)

// fetchFunc obtains new credentials. Its error contains no secret.
type fetchFunc func(context.Context) (credentials.Value, error)

// refresher is a credentials.Provider that renews the credentials of a source in the background,
// starting at half of their lifetime. A slow or failing source therefore affects requests only when
// the credentials are about to expire. At most one attempt runs at a time.
//
// The SDK's cache cannot do this job. It renews credentials within a request, during which minio-go
// blocks all others, and it never reads the files again.
type refresher struct {
	fetch fetchFunc

	mu          sync.Mutex
	value       credentials.Value
	isDelivered bool          // value has been returned, so credentials.Credentials has cached it
	usableUntil time.Time     // zero until an attempt has succeeded
	due         time.Time     // when the next attempt starts
	finished    time.Time     // when the last attempt ended
	err         error         // result of the last attempt
	running     chan struct{} // closed when the attempt in progress ends; nil without one
}

// IsExpired implements credentials.Provider. It reports whether Retrieve has to be called.
func (r *refresher) IsExpired() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return !r.isCurrent(time.Now())
}

// isCurrent reports whether the cached credentials are usable, and no refresh is due.
func (r *refresher) isCurrent(now time.Time) bool {
	return r.isDelivered && now.Before(r.due) && now.Before(r.usableUntil)
}

// Retrieve implements credentials.Provider.
func (r *refresher) Retrieve() (credentials.Value, error) { return r.RetrieveWithCredContext(nil) }

// RetrieveWithCredContext implements credentials.Provider. It ignores the client and the endpoint
// in cc, which are those of the object store.
func (r *refresher) RetrieveWithCredContext(cc *credentials.CredContext) (
	credentials.Value, error) {
	ctx := context.Background()
	if cc != nil && cc.Context != nil {
		ctx = cc.Context
	}

	r.mu.Lock()
	defer r.mu.Unlock()

	now := time.Now()
	if r.isCurrent(now) && now.Sub(r.finished) >= fetchPause {
		// Only Credentials.Expire leads here: the store has rejected the credentials as expired.
		r.usableUntil = now
		r.due = now
	}

	if r.running == nil && !now.Before(r.due) {
		r.running = make(chan struct{})
		go r.attempt()
	}

	if !now.Before(r.usableUntil) {
		if err := r.await(ctx); err != nil {
			return credentials.Value{}, err
		}
	}
	r.isDelivered = true
	return r.value, nil
}

// await returns the error of the attempt in progress or, if there is none, of the last one. It
// releases r.mu while it waits.
func (r *refresher) await(ctx context.Context) error {
	if running := r.running; running != nil {
		r.mu.Unlock()
		select {
		case <-running:
			r.mu.Lock()
		case <-ctx.Done():
			r.mu.Lock()
			return ctx.Err()
		}
	}
	return r.err
}

// attempt fetches new credentials and schedules the next attempt. It has its own deadline, because
// its result serves all requests.
func (r *refresher) attempt() {
	ctx, cancel := context.WithTimeout(context.Background(), fetchTimeout)
	defer cancel()

	v, err := r.fetch(ctx)
	r.mu.Lock()
	defer r.mu.Unlock()

	now := time.Now()
	close(r.running)
	r.running = nil
	r.finished = now
	r.err = err
	if err != nil {
		r.due = now.Add(min(max(r.usableUntil.Sub(now), fetchPause), earlyRetryPause))
		return
	}

	refreshAfter, usableFor := lifetimes(v.Expiration, now)
	r.value = v
	r.isDelivered = false
	r.due = now.Add(refreshAfter)
	r.usableUntil = now.Add(usableFor)
}

// lifetimes returns when new credentials should be refreshed, and how long they may be used.
// Credentials that seem to have expired already are still tried, because the local clock may be
// wrong and the store has the last word.
func lifetimes(expiration, now time.Time) (refreshAfter, usableFor time.Duration) {
	if expiration.IsZero() {
		return keyReloadInterval, keyReloadInterval
	}

	// Refresh at half of the lifetime. Stop using the credentials a tenth of it, but at most a
	// minute, before they expire.
	left := max(expiration.Sub(now), 0)
	return max(left/2, fetchPause), max(left-min(left/10, time.Minute), fetchPause)
}

// processKeys lets all stores of the process share their temporary credentials. A backup schedule
// opens its store for every poll, which would otherwise start a new session each time.
var processKeys keyCache

// keyCache holds the credentials of the configuration that was used last.
type keyCache struct {
	mu            sync.Mutex
	configuration string
	keys          *credentials.Credentials
}

func (c *keyCache) get(configuration string, fetch fetchFunc) *credentials.Credentials {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.keys == nil || c.configuration != configuration {
		c.configuration = configuration
		c.keys = credentials.New(&refresher{fetch: fetch})
	}
	return c.keys
}
