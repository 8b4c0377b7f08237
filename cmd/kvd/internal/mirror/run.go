package mirror

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/hashpages"
	"kvd/replication/client"
	"kvd/replication/ring"
)

// This file is the main loop of a mirror. It follows the change feeds of both sides, because a
// change on either side can make a key differ, and compares each key that a feed names. The record
// (record.go) is the key of the target in which the mirror saves its cursors and its status. The
// package comment defines batches, current rounds, resets and promotion.

const (
	// tickInterval is how often the mirror looks for keys to retry.
	tickInterval = 100 * time.Millisecond
	// saveInterval is how often it saves the record. It does so even if nothing has changed,
	// because await (control.go) learns the mirror's clock from successive records.
	saveInterval = 500 * time.Millisecond
)

// mirror is the configuration of kvd mirror run.
type mirror struct {
	name           string
	source, target side
	prefix         []byte
	overwrites     bool // a new mirror may replace keys that the target has
	// A mirror stops if its source has been restored or recreated. acceptedSource is the identity
	// of the new source, with which the operator lets it continue. A boolean flag would not do:
	// left in a service's configuration, it would also accept every later loss of data.
	acceptedSource string
	log            *slog.Logger
	metrics        *Metrics
	guard          *guard // set by open
}

var (
	errFullReset = errors.New("a change feed has lost its history")
	errPromoted  = errors.New("the target has been promoted")
)

// run mirrors the prefix until ctx is done or the target is promoted. Once it has begun, it fails
// only for a reason that needs an operator.
func (m *mirror) run(ctx context.Context) error {
	r, err := m.open(ctx)
	if err != nil {
		return err
	}

	m.log.Info("the mirror is running", "name", m.name, "prefix", string(m.prefix))
	for {
		s := m.newSession(r)
		err := s.follow(ctx)
		switch {
		case ctx.Err() != nil:
			return nil
		case errors.Is(err, errPromoted):
			m.log.Info("the mirror ends, because the target has been promoted")
			return nil
		case errors.Is(err, errFullReset):
			m.log.Warn("comparing all keys", "reason", err)
			r.SourceCursor = nil
			r.TargetCursor = nil
			continue
		}
		r.stop(err)
		return &cli.PartialError{Err: errors.Join(err, r.save(ctx, m.target))}
	}
}

// isPermanent reports whether repeating a request to a feed cannot help.
func isPermanent(err error) bool {
	return errors.Is(err, errSourceReplaced) || errors.Is(err, client.ErrBadRequest) ||
		errors.Is(err, client.ErrOtherCluster)
}

// session applies the batches of both feeds, from one pair of cursors until a full reset. A single
// goroutine compares all keys, so the process never races with itself. A task (copier.go) is the
// comparison of one key, and the backlog (backlog.go) has the keys that must be compared again. The
// guard (guard.go) detects that the source has lost data.
//
// A full reset means that a feed has lost the history of all partitions. An obstacle is an error
// that delays the mirror without ending it, and the record reports it as the problem.
type session struct {
	*mirror
	record  *record
	copier  copier
	tags    *tagCopier // writes whole hash tags (tags.go); nil unless the bucket is linearizable
	backlog backlog
	applied *position    // how far the batches of both feeds have been applied
	bound   versionBound // on the source's versions, which a promotion must exceed (versions.go)

	obstacles           map[string]error // by the name of a side
	compared            int64            // keys, while all are being compared
	savedAt, reportedAt time.Time
}

func (m *mirror) newSession(r *record) *session {
	s := &session{mirror: m, record: r, applied: &position{}, obstacles: map[string]error{},
		backlog: newBacklog(), reportedAt: time.Now(),
		copier: copier{source: m.source, target: m.target, guard: m.guard}}
	if len(r.SourceCursor) == 0 || len(r.TargetCursor) == 0 {
		r.IsCopying = true
		return s
	}
	s.applied.source.cursor = r.SourceCursor
	s.applied.target.cursor = r.TargetCursor
	return s
}

// prepare chooses how to copy the bucket. A change of its rule resets the feeds, and thus begins a
// new session.
//
// A large Redis collection is stored in several internal keys, its parts (parts.go). Watching them
// needs rights on the whole bucket. hasParts means that the mirror has those on both sides.
func (s *session) prepare(ctx context.Context) (hasParts bool, err error) {
	s.copier.isLinearizable, err = s.checkRules(ctx)
	if err != nil || !s.copier.isLinearizable {
		return false, err
	}

	bucket := s.prefix[:len(ring.BucketOf(s.prefix))+1]
	_, sourceErr := s.source.identify(ctx, bucket)
	_, targetErr := s.target.identify(ctx, bucket)
	err = errors.Join(sourceErr, targetErr)
	if err != nil && !errors.Is(err, client.ErrDenied) {
		return false, err
	}

	hasParts = err == nil
	s.tags = &tagCopier{copier: &s.copier, feed: s.source.feed(s.prefix, hasParts).MirrorFeed,
		collections: collections{source: s.source, prefix: s.prefix}, held: newHeldTags(s.record),
		backlog: &s.backlog, report: s.noteResults, save: s.save}
	if s.record.IsCopying {
		s.tags.unscanned = allPartitions()
	}
	return hasParts, nil
}

// follow starts both feeds and applies their batches. It returns only with an error.
func (s *session) follow(ctx context.Context) error {
	var running sync.WaitGroup
	defer running.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	hasParts := false
	err := s.retry(ctx, "bucket rules", func() (err error) {
		hasParts, err = s.prepare(ctx)
		return err
	})
	if err != nil {
		return err
	}
	source := make(chan batch)
	target := make(chan batch)
	start := s.applied
	if s.copier.isLinearizable {
		running.Go(func() { s.bound.poll(ctx, s.source) })
	}
	sourceFeed := s.source.feed(s.prefix, hasParts)
	targetFeed := s.target.feed(s.prefix, hasParts)
	running.Go(func() { sourceFeed.run(ctx, start.source.cursor, s.guard, source) })
	running.Go(func() { targetFeed.run(ctx, start.target.cursor, nil, target) })
	ticker := time.NewTicker(tickInterval)
	defer ticker.Stop()

	// No key is compared until both feeds have begun. A key that is deleted between its comparison
	// and the beginning of a feed would have no event.
	var firsts []batch
	for _, batches := range []chan batch{target, source} {
		b, err := s.receive(ctx, ticker, batches, nil)
		if err != nil {
			return err
		}
		// Mark the source's first batch after a restart from a saved cursor; see its use in apply.
		b.isResumed = b.from == s.source && !s.record.IsCopying
		firsts = append(firsts, b)
	}
	for _, b := range firsts {
		if err := s.apply(ctx, b); err != nil {
			return err
		}
	}
	for {
		b, err := s.receive(ctx, ticker, source, target)
		if err != nil {
			return err
		}
		if err := s.apply(ctx, b); err != nil {
			return err
		}
	}
}

// receive returns the next batch of either channel, and does the periodic work while it waits.
func (s *session) receive(ctx context.Context, ticker *time.Ticker, one, other <-chan batch) (
	batch, error) {
	for {
		var b batch
		select {
		case <-ctx.Done():
			return b, ctx.Err()
		case <-ticker.C:
			if err := s.tick(ctx); err != nil {
				return b, err
			}
			continue
		case b = <-one:
		case b = <-other:
		}

		if b.from == s.source && isPermanent(b.err) {
			// A recreated source may lack the feed. Its replacement is the better explanation.
			_, err := s.guard.check(ctx)
			return b, cmp.Or(err, b.err)
		}
		if b.err == nil || isPermanent(b.err) {
			return b, b.err
		}
		s.obstacles[b.from.name] = b.err
	}
}

// apply compares the keys of a batch, and then advances the position.
func (s *session) apply(ctx context.Context, b batch) error {
	if b.from == s.source {
		if err := s.checkBatch(ctx, &b); err != nil {
			return err
		}
	}

	next := *s.applied
	next.batches++
	at := &next.source
	other := s.target
	if b.from == s.target {
		at = &next.target
		other = s.source
	}

	// The field b.Source is the identity of the side that has sent the batch, here the target.
	if b.from == s.target && b.Source != s.record.Target {
		check := func() error { return s.checkNewTarget(ctx, s.record.Target, b.Source) }
		if err := s.retry(ctx, s.target.name, check); err != nil {
			return err
		}
		s.record.Target = b.Source
		s.record.CompleteAt = time.Time{}
		return fmt.Errorf("%w: the target has been restored or recovered", errFullReset)
	}

	// A reset in the first batch of a feed only begins the first copy, and loses nothing.
	if len(b.Reset) == ring.Partitions && !b.isFirst {
		return fmt.Errorf("%w in the %s", errFullReset, b.from.name)
	}

	if len(b.Reset) > 0 && !b.isFirst {
		if err := s.compareAfterReset(ctx, other, b.Reset); err != nil {
			return err
		}
	}

	tasks := s.copier.tasksFor(&b)
	for _, t := range tasks {
		// A transaction of the previous process may still be in flight for these keys. They are
		// then written even if they are equal, so that it can no longer commit.
		t.isInDoubt = b.isResumed
	}
	if err := s.execute(ctx, tasks); err != nil {
		return err
	}

	switch {
	case s.tags == nil: // the bucket is not linearizable, so execute has written the keys
	case b.from == s.source:
		// The changed keys of a hash tag are held until the mirror knows their states at one common
		// moment. Write the tags for which this batch establishes that; see tags.go.
		s.tags.settle(ctx, &b)
	default:
		// The target's feed has finished its scan of the partitions for which it is current.
		s.tags.unscanned = slices.DeleteFunc(s.tags.unscanned, b.isCurrentFor)
	}

	at.cursor = b.Cursor
	if b.IsCurrent {
		at.currentAt = b.requestedAt
	}

	s.applied = &next
	s.obstacles[b.from.name] = nil
	if b.Obstacle != nil {
		s.obstacles[b.from.name] = fmt.Errorf("the %s: %w", b.from.name, b.Obstacle)
	}
	return nil
}

// compareAfterReset handles a feed that has lost its history of the partitions in parts. That feed
// has no events for the keys deleted meanwhile, so the keys of the other side are compared.
func (s *session) compareAfterReset(ctx context.Context, other side, parts []ring.Partition) error {
	// The cached states of the source may be outdated, because the events of later changes are
	// lost.
	s.copier.cache = sourceCache{}
	if s.tags != nil {
		s.compare(ctx, s.tags.heldIn(parts))
	}
	visit := func(tasks []*task) error { return errors.Join(s.execute(ctx, tasks), s.tick(ctx)) }
	return s.retry(ctx, "reset", func() error {
		err := other.scan(ctx, s.prefix, parts, visit)
		if err != nil || s.tags == nil || !s.tags.feed.HasParts {
			return err
		}
		return other.scan(ctx, hashpages.PartsPrefix(string(ring.BucketOf(s.prefix))), parts, visit)
	})
}

// checkBatch fails if the source has been replaced or has lost data. The batch would then show the
// lost keys as deleted or reverted, and applying it would destroy their copies in the target.
func (s *session) checkBatch(ctx context.Context, b *batch) error {
	if b.Source != s.record.Source {
		return errSourceReplaced
	}

	err := s.retry(ctx, s.source.name, func() (err error) {
		if b.checked == nil {
			b.unknown, err = s.guard.check(ctx)
			return err
		}
		result := <-b.checked
		b.unknown = result.unknown
		b.checked = nil
		return result.err
	})

	// In these partitions, too few replicas have responded to rule out a loss.
	if len(b.unknown) > 0 {
		b.IsCurrent = false
		b.Obstacle = cmp.Or(b.Obstacle, errLossUnknown)
	}
	return err
}

// retry calls step until it succeeds or fails permanently. Meanwhile it records the error as the
// obstacle with the given name, and does the periodic work.
func (s *session) retry(ctx context.Context, name string, step func() error) error {
	for {
		err := step()
		s.obstacles[name] = err
		if _, isRefusal := errors.AsType[*cli.UsageError](err); err == nil || isRefusal ||
			isPermanent(err) {
			return err
		}
		if !cli.Sleep(ctx, failurePause) {
			return ctx.Err()
		}
		if err := s.tick(ctx); err != nil {
			return err
		}
	}
}

// execute runs new tasks, and then waits until the backlog has room for more.
func (s *session) execute(ctx context.Context, tasks []*task) error {
	s.compare(ctx, tasks)
	for s.backlog.isFull() && cli.Sleep(ctx, tickInterval) {
		if err := s.tick(ctx); err != nil {
			return err
		}
	}
	return ctx.Err()
}

// compare runs tasks. It writes the keys that differ at once, except in a linearizable bucket,
// where it holds them for their hash tags; see tags.go.
func (s *session) compare(ctx context.Context, tasks []*task) {
	s.compared += int64(len(tasks))
	if s.tags == nil {
		s.copier.run(ctx, tasks)
		s.noteResults(tasks)
		return
	}
	s.tags.collections.assignTags(ctx, tasks)
	s.tags.hold(ctx, tasks)
	// If the held keys take too much memory, write some without waiting for a consistent state. The
	// last argument is true during the first copy.
	s.tags.spill(ctx, s.record.CompleteAt.IsZero())
}

func (s *session) noteResults(tasks []*task) {
	now := time.Now()
	for _, t := range tasks {
		s.backlog.update(t, s.applied, now)
		s.metrics.count(t)
	}
}

// tick retries keys, and saves the record if that is due.
func (s *session) tick(ctx context.Context) error {
	s.compare(ctx, s.backlog.due(time.Now()))
	if _, loss := s.guard.state(); loss != nil {
		return loss
	}
	if time.Since(s.savedAt) < saveInterval {
		return nil
	}
	err := s.save(ctx)
	if errors.Is(err, errPromoted) {
		return err
	}
	s.report(err)
	return nil
}

// save writes the record, or returns errPromoted if the target has been promoted.
func (s *session) save(ctx context.Context) error {
	s.savedAt = time.Now()
	s.updateRecord()
	stored, err := loadRecord(ctx, s.target, s.name)
	if err == nil && stored.isPromoted() {
		return errPromoted
	}
	if err == nil || errors.Is(err, errNoRecord) { // a restore of the target can remove it
		err = s.record.save(ctx, s.target)
	}
	if err == nil {
		s.metrics.setRecord(s.record)
	}
	return err
}

// updateRecord copies the state of the session to the record. The cursors stay before every key in
// the backlog, so that a restart finds those keys again.
func (s *session) updateRecord() {
	r := s.record
	at := s.backlog.limit(s.applied)
	r.SourceCursor = at.source.cursor
	r.TargetCursor = at.target.cursor

	if completeAt := at.completeAt(); !completeAt.IsZero() {
		if r.IsCopying {
			s.log.Info("all keys have been compared, and the target is current")
		}
		r.CompleteAt = completeAt
		r.IsCopying = false
	}

	s.bound.copyTo(r)
	r.Baseline, _ = s.guard.state()
	if s.tags != nil {
		r.Inconsistent, r.HasMoreInconsistent = s.tags.held.inconsistent()
		s.obstacles["capture"] = s.tags.held.problem()
	}

	r.Compared = 0
	if r.IsCopying {
		r.Compared = s.compared
	}

	r.Problem = ""
	if err := cmp.Or(s.obstacles["source"], s.obstacles["target"], s.obstacles["bucket rules"],
		s.obstacles["reset"], s.backlog.problem(), s.obstacles["capture"]); err != nil {
		r.Problem = err.Error()
	}
}

// report logs problems and the progress of a copy, every few seconds.
func (s *session) report(saveErr error) {
	if time.Since(s.reportedAt) < cli.ProgressInterval {
		return
	}
	s.reportedAt = time.Now()
	if s.record.IsCopying {
		s.log.Info("copying", "keys_compared", s.compared)
	}
	if s.record.Problem != "" {
		s.log.Warn("the mirror is delayed", "error", s.record.Problem)
	}
	if saveErr != nil {
		s.log.Warn("cannot save the progress", "error", saveErr)
	}
}
