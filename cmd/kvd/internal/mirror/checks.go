package mirror

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/display"
	"kvd/lsm/kv"
	"kvd/replication/access"
	"kvd/replication/client"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// The two sides of a mirror are its source and its target. The identity of a side changes when its
// data is restored or replaced; see side.identify. A promotion ends a mirror for good, by revoking
// the right of its user to write the target; see control.go.

// refuse returns the error of a command that has written nothing, with the way to proceed.
func refuse(hint, format string, args ...any) error {
	return &cli.UsageError{Err: fmt.Errorf(format, args...), Hint: hint}
}

// open checks that the mirror may run, and returns its record. The record is saved before any key,
// so that a restart does not mistake the copied keys for foreign ones.
func (m *mirror) open(ctx context.Context) (*record, error) {
	fresh, err := m.checkSides(ctx) // the record of a new mirror, with the present identities
	if err != nil {
		return nil, err
	}

	r, err := loadRecord(ctx, m.target, m.name)
	if errors.Is(err, errNoRecord) {
		r = fresh
		err = m.checkTargetIsEmpty(ctx)
	}
	if err != nil {
		return nil, err
	}
	if err := m.checkRecord(r); err != nil {
		return nil, err
	}

	if err := m.checkSource(ctx, r, fresh.Source); err != nil {
		return nil, err
	}

	user, err := m.checkUser(ctx)
	if err != nil {
		return nil, err
	}
	if r != fresh && r.User != user { // a saved record names another user
		return nil, refuse("promote revokes the rights of that user only; use its token",
			"the mirror %s belongs to the user %s, not to %s", m.name, r.User, user)
	}

	r.User = user
	if err := m.checkOtherMirrors(ctx, user); err != nil {
		return nil, err
	}

	// The target may have been replaced by an unrelated standalone node. That node can still have
	// the record, if a mirror saved it there before noticing the replacement. Like any new target,
	// it is accepted only if it has no keys to lose. See newtarget.go for the detection.
	if err = m.checkNewTarget(ctx, r.Target, fresh.Target); errors.Is(err, errTargetReplaced) {
		err = m.checkTargetIsEmpty(ctx)
	}
	if err != nil {
		return nil, err
	}

	// A side has a new identity (see side.identify), which the checks above have accepted. The
	// saved cursors do not apply to it, so all keys are compared again.
	if r.Source != fresh.Source || r.Target != fresh.Target {
		r.Source = fresh.Source
		r.Target = fresh.Target
		r.SourceCursor = nil
		r.TargetCursor = nil
		r.CompleteAt = time.Time{}
		r.IsCopying = true
	}

	r.Problem = ""
	r.IsStopped = false
	m.metrics.setRecord(r)
	return r, r.save(ctx, m.target)
}

// checkSides checks that the sides can be compared, and returns the record of a new mirror.
func (m *mirror) checkSides(ctx context.Context) (r *record, err error) {
	r = &record{Format: recordFormat, Name: m.name, Prefix: m.prefix, IsCopying: true}
	r.Source, err = m.source.identify(ctx, m.prefix)
	if err != nil {
		return nil, err
	}
	r.Target, err = m.target.identify(ctx, m.prefix)
	if err != nil {
		return nil, err
	}
	if r.Source == r.Target {
		return nil, refuse("correct the addresses", "--from and --to name the same cluster or node")
	}
	_, err = m.checkRules(ctx)
	return r, err
}

// checkRules checks that the bucket has the same rule on both sides.
func (m *mirror) checkRules(ctx context.Context) (isLinearizable bool, err error) {
	source, err := m.source.rule(ctx, m.prefix)
	if err != nil {
		return false, err
	}
	target, err := m.target.rule(ctx, m.prefix)
	if err != nil {
		return false, err
	}
	if bucket := ring.BucketOf(m.prefix); source != target {
		name := display.ShellQuote(string(bucket))
		return false, refuse(fmt.Sprintf("on the target, run: kvd bucket set %s %s", name,
			source.Next), "the bucket %s is %s in the source, but %s in the target", name, source,
			target)
	}
	return source.Policy == version.Linearizable, nil
}

// checkRecord refuses to resume a mirror that has been promoted, or that has another prefix.
func (m *mirror) checkRecord(r *record) error {
	switch {
	case r.isPromoted():
		return refuse("to mirror into this target again, choose another name",
			"the mirror %s was promoted at %s", m.name, r.PromotedAt.Format(time.RFC3339))
	case !bytes.Equal(r.Prefix, m.prefix):
		return refuse("choose another name for another prefix",
			"the mirror %s copies the prefix %q", m.name, r.Prefix)
	}
	return nil
}

// checkSource refuses a source that has been replaced or has lost data since the record was saved,
// unless the operator has accepted that. The argument present is the source's identity now. It also
// starts the guard, which detects a loss by comparing the source with a baseline, an earlier cursor
// of its feed; see guard.go.
func (m *mirror) checkSource(ctx context.Context, r *record, present string) error {
	switch {
	case r.Source != present && m.acceptedSource != idToAccept(r.Source, present):
		return m.refuseSource(ctx, r, present, errSourceReplaced)
	case r.Source != present:
		r.Baseline = nil
	case len(r.Baseline) == 0: // an older version has saved the record
		r.Baseline = r.SourceCursor
	}
	m.guard = &guard{source: m.source, prefix: m.prefix, baseline: r.Baseline}
	_, err := m.guard.check(ctx)
	if errors.Is(err, client.ErrDataLost) {
		return m.refuseSource(ctx, r, present, err)
	}
	r.Baseline, _ = m.guard.state()
	return err
}

// refuseSource returns the refusal of a source, and records its cause for kvd mirror status. It
// records nothing about another cluster, which is more likely a wrong address than a loss.
func (m *mirror) refuseSource(ctx context.Context, r *record, present string, cause error) error {
	if clusterOf(r.Source) == clusterOf(present) {
		r.stop(cause)
		cause = errors.Join(cause, r.save(ctx, m.target))
	}
	return &cli.UsageError{Err: cause, Hint: "check the address in --from; to make the target " +
		"equal to this source, add --accept-source " + idToAccept(r.Source, present)}
}

// checkTargetIsEmpty refuses a target with keys under the prefix, which the mirror would replace or
// delete, unless --overwrite is given.
func (m *mirror) checkTargetIsEmpty(ctx context.Context) error {
	if m.overwrites {
		return nil
	}
	return m.target.Scan(ctx, m.prefix, kv.AppendPrefixEnd(nil, m.prefix), 1,
		client.ReadOptions{Strict: true}, func(key []byte, _ [][]byte) error {
			return refuse("list the differences with --dry-run, and replace them with --overwrite",
				"the target already has keys under %q, such as %q", m.prefix, key)
		})
}

// checkUser returns the mirror's user in the target, if a promotion can revoke its rights.
func (m *mirror) checkUser(ctx context.Context) (string, error) {
	who, err := m.target.Users().WhoAmI(ctx)
	if err != nil {
		return "", fmt.Errorf("identify the user in the target: %w", err)
	}

	hint := fmt.Sprintf("on the target, run: kvd user add mirror-%s --read-write %s --read-write "+
		"%s --token-out FILE; then add token-file=FILE to --to", m.name,
		display.ShellQuote(string(m.prefix)), recordBucket)
	mayWrite := slices.ContainsFunc(who.Caller.Grants, func(g access.Grant) bool {
		return g.Rights&access.Write != 0 && bytes.HasPrefix(m.prefix, g.Prefix)
	})
	switch {
	case !who.Enabled:
		return "", refuse(hint, "the target must have authentication enabled (kvd auth enable), "+
			"because a promotion ends the mirror by revoking its rights")
	case who.Caller.Admin:
		return "", refuse(hint, "the mirror must not be an administrator of the target, because "+
			"a promotion could not revoke its rights")
	case !mayWrite:
		return "", refuse(hint, "the user %s cannot write %q in the target", who.Caller.Name,
			m.prefix)
	}
	return who.Caller.Name, nil
}

// checkOtherMirrors rules out two mirrors that undo each other's writes, and a promotion that ends
// two mirrors.
func (m *mirror) checkOtherMirrors(ctx context.Context, user string) error {
	for _, s := range []side{m.target, m.source} {
		records, err := activeRecords(ctx, s)
		if err != nil {
			return err
		}

		for name, r := range records {
			switch {
			case s == m.target && name == m.name: // this mirror
			case overlaps(r.Prefix, m.prefix):
				return refuse("end that mirror first with kvd mirror promote",
					"the mirror %s copies %q into the %s, which overlaps %q", name, r.Prefix,
					s.name, m.prefix)
			case s == m.target && r.User == user:
				return refuse("add a user for each mirror",
					"the mirror %s already has the user %s", name, user)
			}
		}
	}

	return nil
}

func overlaps(a, b []byte) bool { return bytes.HasPrefix(a, b) || bytes.HasPrefix(b, a) }
