package executor

import (
	"context"
	"errors"
	"time"

	"kvd/cmd/kvd/internal/abandon"
	"kvd/cmd/kvd/internal/hashpages"
	"kvd/lsm/budget"
)

// checkTime is how long the check of a step should take. Keys near those of the previous step are
// read at their leaders, a limited number in each round trip, so distant nodes need shorter steps.
const checkTime = 2 * time.Second

// errSlowCheck makes a step try again with fewer keys, as a timeout would not.
var errSlowCheck = errors.New("the keys of the step could not be read in time")

// checkWrittenKeys makes the commit of a step conditional on the keys that its commands have only
// written, if its client may time out meanwhile.
//
// A commit reaches its keys through its coordinator, so a later write of one key can overtake it.
// That write may come from the same client, after a timeout. The client is tested after these reads
// and before the commit, so such a write makes a condition fail.
func (g *group) checkWrittenKeys(t *snapshot) error {
	if !abandon.ConnOf(t.ctx).IsPostponed() && !g.x.pipelines.isSlow() {
		return nil
	}

	var keys []*entry
	for _, k := range t.writes {
		// The root of a collection guards its pages, and stage needs those to be no conditions.
		if _, _, isPart := hashpages.ParsePart(k.key); !isPart && !k.isChecked {
			keys = append(keys, k)
		}
	}
	if len(keys) == 0 {
		return nil
	}

	// The reads must not use up the time of the commit, whose outcome would then be unknown.
	deadline, _ := t.ctx.Deadline()
	ctx, cancel := context.WithTimeout(t.ctx, time.Until(deadline)/2)
	defer cancel()
	defer func(ctx context.Context, ignoresValues bool) {
		t.ctx, t.ignoresValues = ctx, ignoresValues
	}(t.ctx, t.ignoresValues)
	t.ctx = ctx
	t.ignoresValues = true // the commands have run

	began := time.Now()
	t.upcoming = g.x.readVersions(ctx, keys)
	t.readErr = nil
	for _, k := range keys {
		t.txn.load(k, false)
	}

	// A short step is slow because of an outage, for which a shorter one would only wait again.
	if took := time.Since(began); took > checkTime && len(keys) > maxReadWidth {
		g.stride.TxnKeys = int(time.Duration(len(keys)) * checkTime / took)
		if t.readErr != nil {
			return errSlowCheck
		}
	}
	return t.readErr
}

// readVersions learns the versions of most keys in one round trip, where a transaction would take
// several for each maxReadWidth keys. It returns the keys that remain unknown.
func (x *Executor) readVersions(ctx context.Context, keys []*entry) (unknown [][]byte) {
	v := x.newView()
	defer v.release()
	for _, k := range keys {
		v.list.AddKey(k.key)
	}
	v.vector.MaxBytes = maxReadBytes
	v.vector.OmitsValues = true
	deadline, _ := ctx.Deadline()
	if v.fetch(ctx, deadline) != nil {
		return keysOf(keys)
	}
	budget.LeaseOf(ctx).Remove(v.vector.Bytes)

	for _, k := range keys {
		switch state := &v.vector.Values[v.list.Index(k.key)]; {
		case k.isRead:
		case state.IsKnown:
			k.was.Version = state.Version
			k.isRead, k.isLinearizable = true, true
		default:
			unknown = append(unknown, k.key)
		}
	}
	return unknown
}
