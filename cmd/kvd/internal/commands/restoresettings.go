package commands

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/display"
	"kvd/replication/client"
	"kvd/replication/ring"
)

// settingsRestorer gives the target of a restore the caches, change feeds and sloppy buckets of the
// backup. A setting that cannot be restored is only reported, because the keys are correct without
// it. The target is the running node or cluster. The restore calls begin before it writes the keys,
// and finish afterwards.
type settingsRestorer struct {
	env     *cli.Env
	to      cli.Client
	options restoreOptions

	target  ring.Settings   // before the restore
	pending []bucketSetting // for finish
}

// bucketSetting is a setting of the backup, under its name in the target.
type bucketSetting struct{ bucket, name, value, description string }

// begin creates the caches while their buckets are empty, but without a default TTL or a size
// limit. It leaves those and the feeds to the method finish: during the restore, a default TTL
// would make permanent keys expire, a key evicted by a size limit would fail the verification, and
// a feed would record every key.
func (r *settingsRestorer) begin(ctx context.Context, saved ring.Settings) {
	m, targetErr := r.to.Members(ctx, nil, false) // without a change, this only reads
	r.target = m.Settings

	// plan queues s for finish if prepare succeeds, and otherwise reports why s is not restored.
	plan := func(s bucketSetting, prepare func() error) {
		err := targetErr
		switch {
		case err != nil:
			// The settings of the target are unknown, which is reported below.
		case r.target[s.name] == s.value:
			return
		case r.options.keepRules:
			err = errors.New("--keep-rules is set")
		case strings.Contains(r.options.prefix, "/"):
			err = errors.New("--prefix puts the keys into another bucket")
		default:
			err = prepare()
		}

		if err != nil {
			r.report(s, err)
			return
		}
		r.pending = append(r.pending, s)
	}

	caches := saved.Caches()
	feeds := saved.Feeds()
	for _, name := range slices.Sorted(maps.Keys(caches)) {
		bucket := r.options.prefix + name
		c := caches[name]
		plan(bucketSetting{bucket, ring.CacheSetting(bucket), c.String(), describeCache(c)},
			func() error { return r.createCache(ctx, bucket) })
	}

	for _, name := range slices.Sorted(maps.Keys(feeds)) {
		bucket := r.options.prefix + name
		s := bucketSetting{bucket, ring.FeedSetting(bucket), saved[ring.FeedSetting(name)],
			describeFeed(feeds[name])}
		plan(s, func() error { return r.checkUnset(s.name) })
	}

	sloppy := saved.Sloppy()
	for _, name := range slices.Sorted(maps.Keys(sloppy.Named)) {
		bucket := r.options.prefix + name
		plan(bucketSetting{bucket, ring.SloppySetting(bucket), ring.SloppyOn, sloppyDescription},
			func() error { return nil })
	}

	// That setting would also weaken the buckets of the target that the backup does not have.
	if sloppy.All && !r.target.Sloppy().All {
		fmt.Fprintln(r.env.Stderr, "kvd restore: all buckets were sloppy in the backup, which is "+
			"not restored; in a cluster, you can run: kvd bucket set --all --sloppy")
	}
}

// finish applies the remaining settings after all keys have been restored.
func (r *settingsRestorer) finish(ctx context.Context) {
	for _, s := range r.pending {
		r.report(s, r.set(ctx, s.name, s.value))
	}
}

func (r *settingsRestorer) checkUnset(name string) error {
	if r.target[name] != "" {
		return errors.New("the target has its own setting")
	}
	return nil
}

// createCache makes a bucket a cache if it is empty. A restore must not remove the target's keys.
func (r *settingsRestorer) createCache(ctx context.Context, bucket string) error {
	name := ring.CacheSetting(bucket)
	unlimited := ring.Cache{}.String()
	if r.options.resume && r.target[name] == unlimited { // the interrupted restore created it
		return nil
	}
	if err := r.checkUnset(name); err != nil {
		return err
	}

	// '0' follows '/', so the range is the whole bucket. The callback runs only if it has a key.
	err := r.to.ScanValues(ctx, []byte(bucket+"/"), []byte(bucket+"0"), 1, client.ReadOptions{},
		func([]byte, client.Values) error {
			return errors.New("the bucket already has keys, which a cache could evict")
		})
	if err != nil {
		return err
	}
	return r.set(ctx, name, unlimited)
}

// set changes one setting of the target. The argument false applies the change instead of only
// planning it.
func (r *settingsRestorer) set(ctx context.Context, name, value string) error {
	change := ring.Change{Do: ring.Configure, Settings: ring.Settings{name: value}}
	_, err := r.to.Members(ctx, &change, false)
	return err
}

func (r *settingsRestorer) report(s bucketSetting, err error) {
	outcome := "restored"
	if err != nil {
		outcome = "not restored: " + err.Error()
	}
	fmt.Fprintf(r.env.Stderr, "kvd restore: the setting of bucket %s (%s) is %s\n",
		display.Escape(bucketName(s.bucket)), s.description, outcome)
}
