package daemon

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/display"
	"kvd/cmd/kvd/internal/frontend"
	"kvd/replication/client"
	"kvd/replication/node"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// A bucket is the set of keys with the same prefix before the first slash. A cache is a
// linearizable bucket whose keys may be evicted and may have a default TTL. The flag --as-cache
// makes the buckets of the Redis and memcached front ends caches when the node starts. A standalone
// node does that at once, in openCaches. A cluster member needs a quorum for the change, so it
// retries in the background, in awaitCaches.

// cacheFlag is the value of --as-cache: a default TTL, and optionally a comma and a size.
type cacheFlag struct {
	ring.Cache
	isSet bool
	text  string
}

func (*cacheFlag) Type() string     { return "ttl[,size]" }
func (f *cacheFlag) String() string { return f.text }

func (f *cacheFlag) Set(text string) error {
	*f = (cacheFlag{text: text, isSet: text != ""})
	if !f.isSet {
		return nil
	}
	ttl, size, hasSize := strings.Cut(text, ",")
	if err := (*cli.DefaultTTL)(&f.TTL).Set(ttl); err != nil {
		return fmt.Errorf("the TTL %w", err)
	}
	if hasSize {
		if err := (*cli.ByteSize)(&f.Bytes).Set(size); err != nil {
			return fmt.Errorf("the size %w", err)
		}
	}
	return f.Check()
}

// frontEndBuckets returns the buckets that the Redis and memcached front ends serve.
func (s *serveSettings) frontEndBuckets() (buckets []string) {
	for _, frontEnd := range []*tcpSettings{&s.redis, &s.memcached} {
		if frontEnd.addr != "off" {
			buckets = append(buckets, frontEnd.bucket)
		}
	}
	return buckets
}

// openCaches applies --as-cache if that needs no other node.
func (n *servedNode) openCaches(ctx context.Context) error {
	s := n.daemon.s
	if !s.asCache.isSet {
		return nil
	}
	if n.cluster == nil {
		return n.makeCaches(ctx)
	}

	// A member needs a quorum to create a cache, so its front ends wait for awaitCaches. A key that
	// a client wrote first would have no TTL, and would look like durable data.
	for _, bucket := range s.frontEndBuckets() {
		_, isCache := n.node.Caches()[bucket]
		n.awaitsCaches = n.awaitsCaches || !isCache
	}
	return nil
}

// cacheReporter implements frontend.Options.Evictor.
type cacheReporter struct{ node *node.Node }

func (r cacheReporter) Describe(prefix []byte) frontend.Cache {
	settings, isCache := r.node.Caches().Of(prefix)
	return frontend.Cache{IsOn: isCache, Cache: settings, Evicted: r.node.EvictionStatus().Keys}
}

// awaitCaches applies --as-cache on a cluster member, which takes a quorum. It then starts the
// front ends that have waited for it.
func (n *servedNode) awaitCaches(ctx context.Context) {
	const pause, logInterval = 200 * time.Millisecond, 10 * time.Second
	if !n.daemon.s.asCache.isSet || n.cluster == nil {
		return
	}

	for logged := time.Now(); ; {
		err := n.makeCaches(ctx)
		if needsOperator(err) { // the member has other duties, so it keeps running
			n.daemon.log.Error("serving without a cache", "error", err)
			err = nil
		}
		if err == nil {
			n.startTCPFrontEnds()
			return
		}

		if time.Since(logged) >= logInterval {
			n.daemon.log.Warn("cannot apply --as-cache yet; retrying", "error", err)
			logged = time.Now()
		}
		if !cli.Sleep(ctx, pause) {
			return
		}
	}
}

// needsOperator reports whether an error of makeCaches will persist until the operator acts. Other
// errors are worth a retry, because most of them end when the other members have started.
func needsOperator(err error) bool {
	return errors.Is(err, errUnsuitable) || errors.Is(wire.Cause(err), wire.ErrChangeLimit)
}

// errUnsuitable means that --as-cache needs a decision of the operator.
var errUnsuitable = errors.New("--as-cache needs an empty, linearizable bucket")

// makeCaches makes the buckets of the front ends caches. It keeps a size that the flag omits.
func (n *servedNode) makeCaches(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, time.Minute) // it may scan all partitions
	defer cancel()

	c := n.client()
	defer c.Close()

	for _, bucket := range n.daemon.s.frontEndBuckets() {
		// Without a change, this only reads the current settings and bucket rules.
		m, err := c.MembersOrSelf(ctx, nil, false)
		if err != nil {
			return err
		}

		have, isCache := m.Settings.Caches()[bucket]
		want := n.daemon.s.asCache.Cache
		want.Bytes = cmp.Or(want.Bytes, have.Bytes)
		if isCache && want == have {
			continue
		}

		if !isCache {
			err = checkSuitable(ctx, c, bucket, m.Buckets)
		}
		if err == nil {
			_, err = c.MembersOrSelf(ctx, &ring.Change{Do: ring.Configure,
				Settings: ring.Settings{ring.CacheSetting(bucket): want.String()}}, false)
		}
		if err != nil {
			return err
		}
		n.daemon.log.Info("the bucket is a cache", "bucket", bucket, "settings", want.String())
	}

	return nil
}

// checkSuitable returns errUnsuitable unless a flag may turn a bucket into a cache. A flag is
// easily copied to the wrong node, and must not expose stored keys to eviction. The bucket must
// therefore be linearizable and empty. The parameter buckets holds the rules of all buckets, in the
// form that ring.ParseRules reads.
func checkSuitable(ctx context.Context, c *client.ClusterClient, bucket, buckets string) error {
	// Next is the policy that the bucket has once any pending change has completed.
	if rules, _ := ring.ParseRules(buckets); rules.Rule(bucket).Next != version.Linearizable {
		return fmt.Errorf("%w; start without the flag, and run: kvd bucket set %s linearizable",
			errUnsuitable, display.ShellQuote(bucket))
	}
	prefix := []byte(bucket + "/")
	// The scan has a limit of one key, so the callback runs only if the bucket is not empty.
	return c.ScanValues(ctx, prefix, frontend.PrefixEnd(prefix), 1, client.ReadOptions{},
		func([]byte, client.Values) error {
			return fmt.Errorf("%w, but %s has keys; to allow their eviction, start without the "+
				"flag, and run: kvd bucket cache %[2]s --ttl TTL", errUnsuitable,
				display.ShellQuote(bucket))
		})
}
