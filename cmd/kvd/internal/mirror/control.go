package mirror

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"kvd/cmd/kvd/internal/cli"
	"kvd/replication/access"
)

// This file implements the commands status, wait and promote. They need only the target, where they
// read the mirror's record. Its field CompleteAt is the time before which the target has every
// write. A promotion ends the mirror for good, so that applications can write the target.

// inspect returns the record of a mirror. It clears CompleteAt if the target has been restored or
// replaced since that time was recorded.
func inspect(ctx context.Context, target side, name string) (*record, error) {
	r, err := loadRecord(ctx, target, name)
	if err != nil || r.isPromoted() {
		return r, err
	}
	r.noteFullDisks(ctx, target)
	return r, r.validate(ctx, target)
}

// noteFullDisks adds the full disks of the target to the problem. The mirror cannot report them,
// because they keep it from saving its record.
func (r *record) noteFullDisks(ctx context.Context, target side) {
	members, err := target.MembersOrSelf(ctx, nil, false)
	if err != nil {
		r.Problem = joinClauses(r.Problem, "cannot check the disks of the target: "+err.Error())
		return
	}
	var full []string
	for _, m := range members.Members {
		if m.DiskFull {
			full = append(full, string(m.ID))
		}
	}
	if len(full) > 0 {
		r.Problem = joinClauses("disk full in the target ("+strings.Join(full, ", ")+")", r.Problem)
	}
}

// validate clears CompleteAt unless the target is known to be the one that it describes. A mirror
// can save its record in a restored target before it notices the restore.
func (r *record) validate(ctx context.Context, target side) error {
	identity, err := target.identify(ctx, r.Prefix)
	if identity != r.Target {
		r.CompleteAt = time.Time{}
		r.IsCopying = true
	}
	return err
}

// await returns when the target has every write that was acknowledged before the call. It calls
// progress with each record that is not sufficient.
//
// CompleteAt is a time on the clock of the mirror process, which may be ahead of the local clock.
// Comparing it with the local time of the call is thus not enough, and await also needs a time of
// the mirror's clock that is after the call. It takes the SavedAt of the third different record
// that it sees. The first may be old, and the second may have been in flight during the call.
//
// CompleteAt must pass both times by maxEventAge, the age up to which a mirror writes an event
// without reading the source again. Otherwise a second mirror process could still write an older
// state.
func await(ctx context.Context, target side, name string, progress func(*record)) (*record, error) {
	goal := time.Now()
	var lastSave time.Time
	for seen := 0; ; {
		r, err := loadRecord(ctx, target, name)
		if err != nil {
			return nil, err
		}
		if r.isPromoted() {
			return nil, fmt.Errorf("%w, so it receives no more writes", errPromoted)
		}

		if seen < 3 && !r.SavedAt.Equal(lastSave) {
			seen++
			lastSave = r.SavedAt
		}

		settledAt := r.CompleteAt.Add(-maxEventAge)
		if seen == 3 && settledAt.After(lastSave) && settledAt.After(goal) {
			if err := r.validate(ctx, target); err != nil || !r.CompleteAt.IsZero() {
				return r, err
			}
		}

		progress(r)
		if !cli.Sleep(ctx, tickInterval) {
			return nil, ctx.Err()
		}
	}
}

// promote raises the versions of the target, revokes the mirror's right to write the prefix, and
// then writes the final record. Applications use versions as fencing tokens, so those of the target
// must exceed those of the source; see versions.go. promote can be repeated after a failure, or if
// the final record has a problem. With force, it accepts a target that may be incomplete, a failure
// to raise the versions, and a revocation that is not in effect on all members.
func promote(ctx context.Context, target side, name string, force bool) (*record, error) {
	r, err := loadRecord(ctx, target, name)
	if err != nil || (r.isPromoted() && r.Problem == "") {
		return r, err
	}

	if r.isPromoted() {
		// An earlier promotion has recorded a problem with the versions, so only that step is
		// repeated; see versions.go.
		r.Problem, err = raiseVersions(ctx, target, r)
		if err != nil && !force {
			return nil, err
		}
		return r, r.save(ctx, target)
	}

	if err := r.validate(ctx, target); err != nil && !force {
		return nil, fmt.Errorf("%w; repeat the command, or add --force to promote without knowing "+
			"which writes the target has", err)
	}
	if r.CompleteAt.IsZero() && !force {
		return nil, refuse("run kvd mirror wait first, or add --force if the source is lost", "%s",
			joinClauses("the target may lack keys, because the mirror has not finished comparing "+
				"them", statusOf(r, time.Now()).inconsistency()))
	}

	change, err := revocation(ctx, target, r)
	if _, isRefusal := errors.AsType[*cli.UsageError](err); err != nil && !(isRefusal && force) {
		return nil, err
	}

	// The versions are raised before the revocation, so that a member that confirms the revocation
	// has also received the raise.
	problem, err := raiseVersions(ctx, target, r)
	if err != nil && !force {
		return nil, err
	}

	var pending []string
	if change != nil {
		response, err := target.Users().Change(ctx, *change)
		if err != nil {
			return nil, fmt.Errorf("revoke the rights of %s: %w", r.User, err)
		}
		pending = response.Pending
	}

	if len(pending) > 0 && !force {
		return nil, fmt.Errorf("the rights of %s are revoked, but these members have not "+
			"confirmed it and may still accept its writes: %s; repeat the command when they are "+
			"connected, or add --force if they are down", r.User, strings.Join(pending, ", "))
	}

	// The mirror may have saved a later record before the revocation stopped it, so load the record
	// again.
	last, err := loadRecord(ctx, target, name)
	if err != nil {
		return nil, err
	}

	// The validation of r also covers last, unless last describes another target, or r was left
	// without a time. Only then must last be validated itself.
	if last.Target != r.Target || r.CompleteAt.IsZero() {
		_ = last.validate(ctx, target) // a failure leaves the time unknown
	}

	r = last
	r.PromotedAt = time.Now()
	r.Problem = problem
	if err := r.save(ctx, target); err != nil {
		return nil, fmt.Errorf("%w; only this step of the promotion remains, so correct the cause "+
			"and repeat the command", err)
	}
	return r, nil
}

// revocation returns the change that removes each right of the mirror's user to write keys of the
// prefix. The user can still read, and so learns of the promotion.
func revocation(ctx context.Context, target side, r *record) (*access.Change, error) {
	users, err := target.Users().List(ctx)
	if err != nil {
		return nil, fmt.Errorf("read the users of the target: %w", err)
	}

	const hint = "or stop the mirror and add --force"
	if !users.Enabled {
		return nil, refuse("run kvd auth enable, "+hint,
			"authentication is disabled in the target, so the mirror cannot be locked out")
	}

	change := access.Change{Do: access.RevokeRights, Name: r.User}
	for _, u := range users.Users {
		if u.Name != r.User {
			continue
		}
		if u.Admin {
			return nil, refuse("run kvd user revoke "+u.Name+" --admin, "+hint,
				"the mirror's user %s is an administrator", u.Name)
		}
		for _, g := range u.Grants {
			if g.Rights&access.Write != 0 && overlaps(g.Prefix, r.Prefix) {
				change.Grants = append(change.Grants,
					access.Grant{Prefix: g.Prefix, Rights: access.Write})
			}
		}
	}

	if len(change.Grants) == 0 {
		// An earlier attempt has revoked them. A change without an effect still reports the members
		// that lack the current users.
		change = access.Change{Do: access.Enable}
	}
	return &change, nil
}
