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
	generation, set, kind, node, instance string
}

const (
	copyKind  = "copy"
	ownerKind = "owner"
	noSet     = "0" // the node has taken its checkpoint independently
)

// The node's name is not the last field, because tier.Dir appends a suffix while it writes.
const claimPattern = `([0-9a-f]+)_([0-9a-f]+)_(copy|owner)_([^/]+)_([0-9a-f-]*)`

var claimName = regexp.MustCompile(`^` + claimPattern + `(\.part\d+)?$`)

func claimOf(p *Part) claim {
	c := claim{generation: fmt.Sprintf("%x", p.Generation), set: fmt.Sprintf("%x", p.Set),
		kind: ownerKind, instance: p.Instance, node: url.PathEscape(p.Node)}
	if p.IsCopy {
		c.kind = copyKind
	}
	return c
}

func (c claim) String() string {
	return strings.Join([]string{c.generation, c.set, c.kind, c.node, c.instance}, "_")
}

// parseClaim decodes the last element of a name. An invalid one excludes every part.
func parseClaim(name string) claim {
	f := claimName.FindStringSubmatch(name)
	if f == nil {
		return claim{}
	}
	return claim{f[1], f[2], f[3], f[4], f[5]}
}

// excludes reports whether p must not be in one backup with the part that c announces. The name
// of the node is not enough: a member may have joined only one of two clusters. Its part would
// connect their histories, and a prune of one would remove the other.
func (c claim) excludes(p *Part) bool {
	own := claimOf(p)
	switch {
	case c.generation != own.generation:
		return true
	case c.node == own.node:
		return c.instance != own.instance
	case c.set != noSet && own.set != noSet:
		return c.set != own.set
	case c.kind == ownerKind && !p.IsCopy: // such as a standalone node beside a cluster
		return false
	}
	isPeer := slices.ContainsFunc(p.Members,
		func(m string) bool { return url.PathEscape(m) == c.node })
	return c.set != own.set || c.kind != own.kind || !isPeer
}

// claimMoment fails with [ErrMomentTaken] if another copy of the data saves a backup with the
// moment of p. Their parts would have the same names, or be taken for one backup.
//
// A store has no conditional write. Each Save therefore writes an empty object, its claim, and then
// lists the claims of the moment. Of two that conflict, at least one sees the other.
func claimMoment(ctx context.Context, s tier.Store, p *Part) error {
	prefix := claimsPrefix + momentName(p.Moment) + "/"
	check := func() error {
		claims, err := listOwn(ctx, s, prefix)
		for _, c := range claims {
			if parseClaim(strings.TrimPrefix(c.Name, prefix)).excludes(p) {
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
		// A copy that has already lost leaves no claim, which would stop the slower members of the
		// original.
		if err := check(); err != nil {
			return err
		}
	}
	if err := putMark(ctx, s, prefix+claimOf(p).String()); err != nil {
		return err
	}
	return check()
}
