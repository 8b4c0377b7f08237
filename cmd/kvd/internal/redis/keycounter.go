package redis

import (
	"context"
	"errors"
	"sync"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/hashpages"
	"kvd/replication/client"
)

// keyCounter provides the key counts of INFO. An LSM tree does not know how many keys it has, so
// they come from a scan of the bucket, whose result is cached. Scans run one at a time, only on
// demand, and for about 1% of the time at most.
//
// Many clients send INFO without arguments whenever they connect. That must not cause a scan of a
// large bucket, so such a request starts only a limited scan, which gives up after
// limitedCountBytes.
type keyCounter struct {
	store  frontend.Store
	prefix []byte

	mu      sync.Mutex
	last    *keyCount
	running chan struct{} // closed when the current scan ends; nil if there is none
	// The earliest times of the next scans. A limited scan that gave up does not delay a full one.
	nextLimited, nextFull time.Time
}

// keyCount is the result of a complete scan.
type keyCount struct {
	started   time.Time
	databases [frontend.Databases]struct {
		keys, expiring int64
		totalTTL       float64 // in ms
	}
}

const (
	minCountInterval = 10 * time.Second
	// countPause is the pause after a scan, as a multiple of its duration.
	countPause = 100
	// maxCountWait is how long INFO waits for a scan before it replies with the previous result.
	maxCountWait = time.Second
	// limitedCountBytes ends a limited scan. Each key counts as countedKeyBytes more than its size.
	limitedCountBytes = 16 << 20
	countedKeyBytes   = 256
)

var errCountLimit = errors.New("the bucket is too large for a limited scan")

// get returns the latest count, or nil if there is none. It starts a scan if one is due: a full
// scan if isFull is set, and otherwise a limited one. The scan runs until it completes or ctx is
// canceled. get waits briefly for a full scan, and for the first count.
func (c *keyCounter) get(ctx context.Context, isFull bool) *keyCount {
	c.mu.Lock()
	defer c.mu.Unlock()

	next := c.nextLimited
	if isFull {
		next = c.nextFull
	}
	if c.running != nil || time.Now().Before(next) {
		return c.last
	}

	done := make(chan struct{})
	c.running = done
	go c.refresh(ctx, isFull)
	if isFull || c.last == nil {
		c.mu.Unlock()
		select {
		case <-done:
		case <-time.After(maxCountWait):
		}
		c.mu.Lock()
	}
	return c.last
}

func (c *keyCounter) refresh(ctx context.Context, isFull bool) {
	count := &keyCount{started: time.Now()}
	err := c.scan(ctx, count, isFull)
	c.mu.Lock()
	defer c.mu.Unlock()

	if err == nil { // otherwise INFO keeps reporting the previous count, with its age
		c.last = count
	}

	pause := minCountInterval
	// A failed scan has mostly waited for a timeout, so a shorter pause follows it.
	if took := time.Since(count.started); err == nil || errors.Is(err, errCountLimit) {
		pause = max(pause, countPause*took)
	} else {
		pause = max(pause, countPause/10*took)
	}

	c.nextLimited = time.Now().Add(pause)
	if !errors.Is(err, errCountLimit) {
		c.nextFull = c.nextLimited
	}
	close(c.running)
	c.running = nil
}

func (c *keyCounter) scan(ctx context.Context, count *keyCount, isFull bool) error {
	bytesRead := int64(0)
	now := c.store.Now().UnixMilli()
	// The replicas read the values in any case, so a limited scan must know their size.
	o := client.ReadOptions{OmitDefaultTTL: true, KeysOnly: isFull}
	return c.store.ScanValues(ctx, c.prefix, frontend.PrefixEnd(c.prefix), 0, o,
		func(key []byte, v client.Values) error {
			bytesRead += int64(len(key) + len(v.All[0]) + countedKeyBytes)
			if !isFull && bytesRead > limitedCountBytes {
				return errCountLimit
			}
			if hashpages.IsPart(key) { // a hidden key that holds a part of a large collection
				return nil
			}

			n := &count.databases[frontend.DatabaseOf(key[len(c.prefix):])]
			n.keys++
			if len(v.Expires) > 0 && !v.Expires[0].IsZero() {
				n.expiring++
				n.totalTTL += float64(max(v.Expires[0].UnixMilli()-now, 0))
			}
			return nil
		})
}

// wait returns when no scan is running. The context of the scans must have been canceled.
func (c *keyCounter) wait() {
	c.mu.Lock()
	running := c.running
	c.mu.Unlock()
	if running != nil {
		<-running
	}
}
