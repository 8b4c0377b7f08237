package executor

import (
	"bytes"
	"slices"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/replication/ring"
)

// The transactions of pipelines that share hot keys must join the same queue, because two queues
// would keep aborting each other. Each connection therefore remembers a frontend.Home, even for the
// steps that do not use it, and connections agree on it by the order of hash tags. The first choice
// may be a key that only this client uses. A conflict in its queue then names a better one.

// stableSteps is for how many transactions a connection keeps its home after a conflict. Clients
// without pipelines cause conflicts too, which no move can end.
const stableSteps = 16

func compareTags(a, b []byte) int { return bytes.Compare(ring.Tag(a), ring.Tag(b)) }

// chooseHome returns the key of the queue for a transaction, or nil if it has no hot key.
func (g *group) chooseHome(p *stepPlan) (_ []byte, isContended bool) {
	keys, home := p.keys[:p.bestKeys], &g.stride.Home
	hot, isContended := g.x.hot.useInStep(keys)
	for _, key := range keys {
		if p.isRepeated(key) {
			hot = append(hot, key)
		}
	}

	usesHome := home.Key != nil && p.uses[string(home.Key)].count > 0
	if usesHome || (len(hot) > 0 && home.Key != nil && g.x.hot.isHot(home.Key)) {
		if home.IsShared {
			return home.Key, isContended
		}
		hot = append(hot, home.Key)
	}
	if len(hot) == 0 {
		return nil, false
	}

	key := slices.MinFunc(hot, compareTags)
	g.setHome(key, false)
	return key, isContended
}

func (g *group) setHome(key []byte, isShared bool) {
	if home := &g.stride.Home; len(key) <= frontend.MaxKeptKeyBytes {
		if !bytes.Equal(key, home.Key) {
			home.Key = bytes.Clone(key)
		}
		home.IsShared = isShared
	}
}

// runAtHome executes the transaction c in the queue of key.
func (g *group) runAtHome(c *frontend.Command, p *stepPlan, key []byte) error {
	home := &g.stride.Home
	if home.StableSteps > 0 {
		home.StableSteps--
		return g.x.runInQueue(g.ctx, c, key)
	}

	routed := inQueueOf(c, key)
	j := jobOf(routed, true)
	j.mode |= mayMove
	j.chooseQueue = func(contended []byte) []byte {
		isBetter := !home.IsShared || compareTags(contended, key) < 0
		if !isBetter || (!p.isRepeated(contended) && !g.x.hot.isHot(contended)) {
			home.StableSteps = stableSteps
			return key
		}
		g.setHome(contended, true)
		return contended
	}
	return g.x.runAtomic(g.ctx, routed, j)
}
