package backup

import (
	"context"
	"fmt"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"time"

	"kvd/lsm/tier"
)

// copyDelay is how long a copy waits before it claims a moment. If the same script starts on the
// copy and on its original at the same time, the original therefore gets the moment.
const copyDelay = 2 * time.Second

// claim says which part a Save is about to write. Its fields are those of its object's name.
type claim struct {
	generation, set string
	members         string // a hash of their names
	kind            string
	node, instance  string
}

const (
	copyKind  = "copy"
	ownerKind = "owner"
	none      = "0" // as the set of an independent checkpoint, or the members of a standalone node
)

// The node's name is not the last field, because tier.Dir appends a suffix while it writes.
const claimPattern = `([0-9a-f]+)_([0-9a-f]+)_([0-9a-f]+)_(copy|owner)_([^/]+)_([0-9a-f-]*)`

var claimName = regexp.MustCompile(`^` + claimPattern + `(\.part\d+)?$`)

func claimOf(p *Part) claim {
	c := claim{generation: fmt.Sprintf("%x", p.Generation), set: fmt.Sprintf("%x", p.Set),
		members: none, kind: ownerKind, node: url.PathEscape(p.Node), instance: p.Instance}
	if len(p.Members) > 0 {
		c.members = sumOf(fmt.Appendf(nil, "%q", slices.Sorted(slices.Values(p.Members))))[:8]
	}
	if p.IsCopy {
		c.kind = copyKind
	}
	return c
}

func (c claim) String() string {
	return strings.Join([]string{c.generation, c.set, c.members, c.kind, c.node, c.instance}, "_")
}

// parseClaim decodes the last element of a name. An invalid one excludes every part.
func parseClaim(name string) claim {
	f := claimName.FindStringSubmatch(name)
	if f == nil {
		return claim{}
	}
	return claim{f[1], f[2], f[3], f[4], f[5], f[6]}
}

// excludes reports whether two parts must not be in one backup. The names of their nodes are not
// enough: a member may have joined only one of two clusters. Its part would connect their
// histories, and a prune of one would remove the other.
func (c claim) excludes(other claim) bool {
	switch {
	case c.generation != other.generation:
		return true
	case c.node == other.node:
		return c.instance != other.instance
	case c.set == other.set && c.set != none:
		return false
	case c.kind == copyKind || other.kind == copyKind:
		return c.set != other.set || c.kind != other.kind || c.members != other.members
	}
	// A member that is cut off has a set of its own, which is no reason to displace its peers; see
	// mainParts. A standalone node may share the schedule of a cluster; see ownParts.
	return c.members != other.members && c.members != none && other.members != none
}

// claimMoment fails with [ErrMomentTaken] if another copy of the data saves a backup with the
// moment of p. Their parts would have the same names, or be taken for one backup.
//
// A store has no conditional write. Each Save therefore writes an empty object, its claim, and then
// lists the claims of the moment. Of two that conflict, at least one sees the other.
func claimMoment(ctx context.Context, s tier.Store, p *Part) error {
	prefix := claimsPrefix + momentName(p.Moment) + "/"
	own := claimOf(p)
	check := func() error {
		claims, err := listOwn(ctx, s, prefix)
		for _, c := range claims {
			if parseClaim(strings.TrimPrefix(c.Name, prefix)).excludes(own) {
				return fmt.Errorf("%w: %s", ErrMomentTaken, p.Moment)
			}
		}
		return err
	}

	if p.IsCopy {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(copyDelay):
		}
	}
	// A node that has already lost leaves no claim, which would stop the winner's slower members.
	if err := check(); err != nil {
		return err
	}
	if err := putMark(ctx, s, prefix+own.String()); err != nil {
		return err
	}
	return check()
}
