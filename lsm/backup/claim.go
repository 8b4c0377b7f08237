package backup

import (
	"context"
	"fmt"
	"net/url"
	"strings"
	"time"

	"kvd/lsm/tier"
)

// copyDelay is how long a copy waits before it claims a moment. If the same script starts on the
// copy and on its original at the same time, the original therefore gets the moment.
const copyDelay = 2 * time.Second

// claimMoment fails with [ErrMomentTaken] if another copy of the data saves a backup with the
// moment of p. Their parts would have the same names, or be taken for one backup.
//
// A store has no conditional write. Each Save therefore writes an empty object, its claim, and then
// lists the claims of the moment. Of two that conflict, at least one sees the other.
func claimMoment(ctx context.Context, s tier.Store, p *Part) error {
	if p.IsCopy {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(copyDelay):
		}
	}

	prefix := claimsPrefix + momentName(p.Moment) + "/"
	generation := fmt.Sprintf("%s%x_", prefix, p.Generation)
	node := "_" + url.PathEscape(p.Node)
	own := generation + p.Instance + node
	check := func() error {
		claims, err := listOwn(ctx, s, prefix)
		for _, c := range claims {
			rest, isOfGeneration := strings.CutPrefix(c.Name, generation)
			instance, _, _ := strings.Cut(rest, "_")
			if !isOfGeneration || (rest == instance+node && instance != p.Instance) {
				return fmt.Errorf("%w: %s", ErrMomentTaken, p.Moment)
			}
		}
		return err
	}

	// A copy that has already lost leaves no claim, which would stop the slower members of the
	// original.
	if p.IsCopy {
		if err := check(); err != nil {
			return err
		}
	}
	if err := putMark(ctx, s, own); err != nil {
		return err
	}
	return check()
}
