package executor

import (
	"bytes"
	"slices"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/replication/ring"
)

// The transactions of pipelines that share hot keys must join the same queue, because two queues
// would keep aborting each other. Each connection therefore remembers a frontend.Home, even for the
// steps that do not use it, and connections agree on it by the order of hash tags. The smallest hot
// key may be one that only this client uses. Lasting conflicts then name a better one.

const (
	conflictWeight = 8
	// lastingConflicts exceeds the conflicts that connections have until they agree on a queue.
	lastingConflicts = 3 * conflictWeight
	keptSteps        = 256
)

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
		if home.KeptSteps > 0 {
			home.KeptSteps--
			return home.Key, isContended
		}
		hot = append(hot, home.Key)
	}
	if len(hot) == 0 {
		return nil, false
	}

	key := slices.MinFunc(hot, compareTags)
	g.setHome(key, 0)
	return key, isContended
}

func (g *group) setHome(key []byte, keptSteps int) {
	home := &g.stride.Home
	if len(key) <= frontend.MaxKeptKeyBytes && !bytes.Equal(key, home.Key) {
		*home = frontend.Home{Key: bytes.Clone(key), KeptSteps: keptSteps}
	}
}

// runAtHome executes the transaction c in the queue of key.
func (g *group) runAtHome(c *frontend.Command, p *stepPlan, key []byte) error {
	home := &g.stride.Home
	isKept := home.KeptSteps > 0
	home.Conflicts = max(home.Conflicts-1, 0)
	if isKept && home.Conflicts >= lastingConflicts {
		// No move has helped, because they come from clients without pipelines.
		return g.x.runInQueue(g.ctx, c, key)
	}

	routed := inQueueOf(c, key)
	j := jobOf(routed, true)
	j.mode |= mayMove
	j.chooseQueue = func(contended []byte) []byte {
		home.Conflicts = min(home.Conflicts+conflictWeight, 2*lastingConflicts)
		isBetter := home.Conflicts >= lastingConflicts
		if isKept {
			isBetter = compareTags(contended, key) < 0
		}
		if !isBetter || (!p.isRepeated(contended) && !g.x.hot.isHot(contended)) {
			return key
		}
		g.setHome(contended, keptSteps)
		return contended
	}
	return g.x.runAtomic(g.ctx, routed, j)
}
