package executor

import (
	"bytes"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/replication/ring"
)

// This file chooses whether the first commands of an ordered pipeline share a transaction; see
// "Pipelines" in the package comment. Every choice is correct, so it only weighs their costs. The
// unit is one write that shares its packets and its sync with many others.

// stepCosts are the costs of separate steps.
type stepCosts struct{ read, plainWrite, otherWrite int }

var (
	// On an idle node, each step has round trips and syncs of its own.
	idleCosts = stepCosts{read: 6, plainWrite: 13, otherWrite: 13}
	// On a busy node, the steps of different connections share them.
	busyCosts = stepCosts{read: 1, plainWrite: 2, otherWrite: 3}
)

// The costs of a transaction. On an idle node, it pays from the fourth writing step that it
// replaces.
const (
	transactionCost = 32
	partitionCost   = 2 // it stores an intent, and then removes it
	writtenKeyCost  = 1
)

// stepPlan compares, for ever longer prefixes of a pipeline, one transaction with separate steps.
type stepPlan struct {
	costs      stepCosts
	commands   int
	keys       [][]byte // distinct, in the order of their first use
	uses       map[string]keyUse
	partitions [ring.Partitions]bool

	// Of the separate step that has the last command:
	tag        []byte // nil if it has several
	isReadOnly bool

	gain     int // the cost of separate steps, less that of one transaction
	bestGain int
	best     int // the number of commands with bestGain, or 0 if no transaction pays
	bestKeys int // their number of keys
}

type keyUse struct {
	count     int32
	isWritten bool
}

func newStepPlan(costs stepCosts, commands int) *stepPlan {
	return &stepPlan{costs: costs, uses: make(map[string]keyUse, commands), gain: -transactionCost}
}

// mayJoin reports whether a command can be part of a longer transaction.
func mayJoin(c *frontend.Command) bool { return c.Remote != nil && len(c.Keys) > 0 }

// add appends a command for which mayJoin is true.
func (p *stepPlan) add(c *frontend.Command) {
	p.gain += p.addToSteps(c) - p.addToTransaction(c)
	p.commands++
	if p.gain > 0 && p.gain >= p.bestGain {
		p.bestGain, p.best, p.bestKeys = p.gain, p.commands, len(p.keys)
	}
}

// addToTransaction returns what c adds to the cost of the transaction.
func (p *stepPlan) addToTransaction(c *frontend.Command) (cost int) {
	for _, key := range c.Keys {
		use := p.uses[string(key)]
		if use.count++; use.count == 1 {
			p.keys = append(p.keys, key)
		}
		if !use.isWritten && !c.Options.IsReadOnly {
			use.isWritten = true
			cost += writtenKeyCost
		}
		p.uses[string(key)] = use

		if part := ring.PartitionOf(key); !p.partitions[part] {
			p.partitions[part] = true
			cost += partitionCost
		}
	}
	return cost
}

// addToSteps returns what c adds to the cost of separate steps.
func (p *stepPlan) addToSteps(c *frontend.Command) (cost int) {
	var tag []byte
	if frontend.HaveOneTag(c.Keys) {
		tag = ring.Tag(c.Keys[0])
	}
	isReadOnly, wasReadOnly := onlyReads(c), p.isReadOnly
	hasSameTag := tag != nil && bytes.Equal(tag, p.tag)
	p.tag, p.isReadOnly = tag, isReadOnly

	switch {
	case wasReadOnly && isReadOnly: // it extends a snapshot
		if !hasSameTag {
			p.tag = nil
		}
		return 0
	case wasReadOnly && hasSameTag: // the step becomes a sequence that writes
		return p.costs.otherWrite - p.costs.read
	case hasSameTag: // it extends a sequence
		p.isReadOnly = false
		return 0
	case isReadOnly:
		return p.costs.read
	case tag == nil:
		return p.costs.otherWrite + len(c.Keys)*(partitionCost+writtenKeyCost)
	case c.Options.IsPlain || c.Counter != nil:
		return p.costs.plainWrite
	}
	return p.costs.otherWrite
}

// isRepeated reports whether the planned commands keep writing a key. Other clients probably do so
// too.
func (p *stepPlan) isRepeated(key []byte) bool {
	const minUses = 4
	use := p.uses[string(key)]
	return use.isWritten && use.count >= minUses
}
