package redis

import (
	"bytes"
	"cmp"
	"math"
	"slices"

	"kvd/cmd/kvd/internal/collection"
	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/memory"
	"kvd/cmd/kvd/internal/hashpages"
)

// Unions, intersections and differences of sets and of sorted sets, and ZRANGESTORE. command.go
// describes the columns of this table, and call, which holds the arguments and the reply of a
// running command. Package hashpages stores a set as a hash without values, so the members of a set
// are the names of its fields, and All(false) reads them without values.
var combineCommands = collectionCommands([]command{
	{name: "sunion", arity: -2, keys: all, flags: isolated, rule: canRead, on: union.sets},
	{name: "sinter", arity: -2, keys: all, flags: isolated, rule: canRead, on: intersection.sets},
	{name: "sdiff", arity: -2, keys: all, flags: isolated, rule: canRead, on: difference.sets},
	{name: "sunionstore", arity: -3, keys: all, flags: writes | isolated, rule: storeRule,
		on: union.storeSets},
	{name: "sinterstore", arity: -3, keys: all, flags: writes | isolated, rule: storeRule,
		on: intersection.storeSets},
	{name: "sdiffstore", arity: -3, keys: all, flags: writes | isolated, rule: storeRule,
		on: difference.storeSets},
	{name: "sintercard", arity: -3, keys: inputs, flags: isolated, rule: canRead, on: sinterCard},
	{name: "zunion", arity: -3, keys: inputs, flags: isolated, rule: canRead, on: union.sortedSets},
	{name: "zinter", arity: -3, keys: inputs, flags: isolated, rule: canRead,
		on: intersection.sortedSets},
	{name: "zdiff", arity: -3, keys: inputs, flags: isolated, rule: canRead,
		on: difference.sortedSets},
	{name: "zunionstore", arity: -4, keys: targetAndInputs, flags: writes | isolated,
		rule: storeRule, on: union.sortedSets},
	{name: "zinterstore", arity: -4, keys: targetAndInputs, flags: writes | isolated,
		rule: storeRule, on: intersection.sortedSets},
	{name: "zdiffstore", arity: -4, keys: targetAndInputs, flags: writes | isolated,
		rule: storeRule, on: difference.sortedSets},
	{name: "zrangestore", arity: -5, keys: two, flags: writes | isolated, rule: storeRule,
		on: zrangeStore},
})

// operation is a way to combine sets.
type operation uint8

const (
	union operation = iota
	intersection
	difference
)

// An operation runs in a transaction for which other writes wait, so its workload is limited.
const (
	maxCombinedMembers = 250_000
	maxCombinedBytes   = 16 << 20

	errTooManyMembers limitError = "the sets are too large to be combined: one command can " +
		"process 250,000 members and 16 MiB; read them with SSCAN instead"
)

// workload is what an operation reads or looks up.
type workload struct{ members, bytes int64 }

func (w workload) isTooLarge() bool {
	return w.members > maxCombinedMembers || w.bytes > maxCombinedBytes
}

// admit checks the limits and reserves memory, before the command reads the members of any set.
func (w workload) admit(c *call) error {
	if w.isTooLarge() {
		return errTooManyMembers
	}
	return c.reserveFor(w.members*computedBytes+w.bytes, 1)
}

// openSets returns the sets at keys. For an intersection, the smallest comes first.
func (op operation) openSets(c *call, keys [][]byte) ([]hashpages.Hash, error) {
	sets := make([]hashpages.Hash, len(keys))
	for i, key := range keys {
		var err error
		sets[i], err = c.set(key)
		if err != nil {
			return nil, err
		}
	}

	if op == intersection {
		bySize := func(a, b hashpages.Hash) int { return cmp.Compare(a.Len(), b.Len()) }
		slices.SortFunc(sets, bySize)
	}
	return sets, nil
}

// combineSets returns the result of the operation on the sets at keys.
func (op operation) combineSets(c *call, keys [][]byte) ([]hashpages.Field, error) {
	sets, err := op.openSets(c, keys)
	if err != nil {
		return nil, err
	}
	return op.combineOpened(c, sets)
}

func (op operation) combineOpened(c *call, sets []hashpages.Hash) ([]hashpages.Field, error) {
	if err := op.workloadOf(sets).admit(c); err != nil {
		return nil, err
	}
	if op == union {
		return unite(sets)
	}

	members, err := sets[0].All(false)
	if err != nil {
		return nil, err
	}
	return filter(members, sets[1:], op == intersection)
}

// workloadOf counts all members for a union. The other operations look up the members of the first
// set in each of the others, so they are cheap if it is small, however large those are.
func (op operation) workloadOf(sets []hashpages.Hash) (w workload) {
	for i := range sets {
		s := &sets[i]
		if op != union && s.Len() > 0 {
			s = &sets[0]
		}
		w.members += s.Len()
		w.bytes += s.Bytes()
	}
	return w
}

func unite(sets []hashpages.Hash) (result []hashpages.Field, err error) {
	isSeen := map[string]bool{}
	for i := range sets {
		members, err := sets[i].All(false)
		if err != nil {
			return nil, err
		}
		for _, m := range members {
			if !isSeen[string(m.Name)] {
				isSeen[string(m.Name)] = true
				result = append(result, m)
			}
		}
	}
	return result, nil
}

// filter returns the members that are in all of the others if isInAll is set, and otherwise those
// that are in none of them. It overwrites members.
func filter(members []hashpages.Field, others []hashpages.Hash, isInAll bool) (
	_ []hashpages.Field, err error) {
	for i := 0; i < len(others) && len(members) > 0 && err == nil; i++ {
		if others[i].Len() == 0 && !isInAll {
			continue
		}
		var found [][]byte
		found, err = others[i].Values(namesOf(members))
		kept := members[:0]
		for j, value := range found {
			if (value != nil) == isInAll {
				kept = append(kept, members[j])
			}
		}
		members = kept
	}

	return members, err
}

// sets implements SUNION, SINTER and SDIFF.
func (op operation) sets(c *call) error {
	members, err := op.combineSets(c, c.args[1:])
	c.Set(len(members))
	c.fields(members, false)
	return err
}

// storeSets implements SUNIONSTORE, SINTERSTORE and SDIFFSTORE.
func (op operation) storeSets(c *call) error {
	members, err := op.combineSets(c, c.args[2:])
	if err != nil {
		return err
	}

	size := 0
	for _, m := range members {
		size += len(m.Name)
	}
	if !c.Reserve(memory.WriteCopies * size) {
		return memory.ErrShort
	}

	// An empty result deletes the target, which needs no write if it does not exist.
	if key := c.key(c.args[1]); len(members) > 0 || c.Has(key).Version > 0 {
		hashpages.Create(&c.Metered, hashpages.SetKind, key, members, frontend.Expiry{})
	}
	c.Int(int64(len(members)))
	return nil
}

// sinterCard implements SINTERCARD numkeys key ... [LIMIT limit].
func sinterCard(c *call) error {
	n, err := parseAtLeast(c.args[1], 1, "ERR numkeys should be greater than 0")
	switch {
	case err != nil:
		return err
	case n > int64(len(c.args)-2):
		return replyError("ERR Number of keys can't be greater than number of args")
	}

	limit := int64(0)
	for option := range slices.Chunk(c.args[2+n:], 2) {
		if len(option) < 2 || !is(option[0], "limit") {
			return errSyntax
		}
		if limit, err = parseAtLeast(option[1], 0, "ERR LIMIT can't be negative"); err != nil {
			return err
		}
	}

	sets, err := intersection.openSets(c, c.args[2:2+n])
	if err != nil {
		return err
	}

	count, err := countCommon(c, sets, cmp.Or(limit, math.MaxInt64))
	c.Int(count)
	return err
}

// countCommon returns the size of the intersection of sets, or limit if that is less. It looks up
// the members of the first set in steps, which double so that few common members cost few round
// trips.
func countCommon(c *call, sets []hashpages.Hash, limit int64) (count int64, err error) {
	first := &sets[0]
	if limit >= first.Len() {
		members, err := intersection.combineOpened(c, sets)
		return int64(len(members)), err
	}

	var total workload
	var unchecked []hashpages.Field // a scan returns whole pages
	cursor, isScanned := uint64(0), false
	for step := min(limit, maxCombinedMembers); count < limit; {
		if len(unchecked) == 0 {
			if isScanned {
				break
			}
			if unchecked, cursor, err = first.Scan(cursor, int(step), false); err != nil {
				return 0, err
			}
			isScanned = cursor == 0
		}

		// A step must not exceed the limits with members that the result may not need.
		allowed := max((maxCombinedMembers-total.members)/int64(len(sets)), 1)
		members := unchecked[:min(step, allowed, int64(len(unchecked)))]
		unchecked = unchecked[len(members):]
		step = min(2*step, maxCombinedMembers)

		w := workload{members: int64(len(members) * len(sets))}
		for _, m := range members {
			w.bytes += int64(len(m.Name) * len(sets))
		}
		total = workload{total.members + w.members, total.bytes + w.bytes}
		if total.isTooLarge() {
			return 0, errTooManyMembers
		}
		if err := w.admit(c); err != nil {
			return 0, err
		}

		if members, err = filter(members, sets[1:], true); err != nil {
			return 0, err
		}
		count += int64(len(members))
	}
	return min(count, limit), nil
}

// input is an operand of an operation on sorted sets. The members of a set have the score 1.
type input struct {
	members []collection.Member
	weight  float64
}

// sortedSets implements commands such as ZUNION numkeys key ... [options], and those that store
// their result. For the latter, keys.arrange has swapped the first two arguments, which are now
// numkeys and the target.
func (op operation) sortedSets(c *call) error {
	first := 2
	isStored := c.keys.hasTarget
	if isStored {
		first++
	}

	n, err := parseInt(c.args[1])
	switch {
	case err != nil:
		return err
	case n < 1:
		return refuse("ERR at least 1 input key is needed for '%s' command", c.name)
	case n > int64(len(c.args)-first):
		return errSyntax
	}

	inputs, err := c.readInputs(c.args[first:][:n])
	if err != nil {
		return err
	}

	aggregate, withScores, err := op.parseOptions(c.args[first:][n:], inputs, isStored)
	if err != nil {
		return err
	}

	members := op.combine(inputs, aggregate)
	if isStored {
		return c.storeMembers(c.args[2], members)
	}

	collection.Sort(members)
	c.memberArray(members, withScores)
	return nil
}

// readInputs reads the operands, each of which may be a sorted set or a set. It checks their total
// size before it reads their members.
func (c *call) readInputs(keys [][]byte) ([]input, error) {
	// For each key, at most one of sets[i] and sorted[i] is not empty.
	sets := make([]hashpages.Hash, len(keys))
	sorted := make([]container, len(keys))
	var w workload
	for i, key := range keys {
		var err error
		sorted[i], err = c.openContainer(key, frontend.SortedSetType)
		if err == errType {
			sets[i], err = c.set(key)
		}
		if err != nil {
			return nil, err
		}
		w.members += int64(sorted[i].len) + sets[i].Len()
		w.bytes += hashpages.StoredBytes(sorted[i].value) + sets[i].Bytes()
	}

	if err := w.admit(c); err != nil {
		return nil, err
	}

	inputs := make([]input, len(keys))
	for i := range inputs {
		members, err := allMembers(sorted[i])
		if err != nil {
			return nil, err
		}
		fields, err := sets[i].All(false)
		if err != nil {
			return nil, err
		}
		for _, f := range fields {
			members = append(members, collection.Member{Score: 1, Name: f.Name})
		}
		inputs[i] = input{members, 1}
	}

	return inputs, nil
}

// aggregator combines the score of a member so far with its weighted score in another input. The
// weighted score is NaN if an infinite score has the weight 0.
type aggregator func(sum, score float64) float64

func zeroIfNaN(score float64) float64 {
	if math.IsNaN(score) {
		return 0
	}
	return score
}

var aggregators = map[string]aggregator{
	"sum": func(sum, score float64) float64 { return zeroIfNaN(sum + score) },
	"min": func(minimum, score float64) float64 {
		if score < minimum {
			return score
		}
		return minimum
	},
	"max": func(maximum, score float64) float64 {
		if score > maximum {
			return score
		}
		return maximum
	},
}

// parseOptions parses WEIGHTS, which it stores in inputs, AGGREGATE and WITHSCORES.
func (op operation) parseOptions(options [][]byte, inputs []input, isStored bool) (
	aggregate aggregator, withScores bool, err error) {
	aggregate = aggregators["sum"]
	for len(options) > 0 {
		name := options[0]
		rest := options[1:]
		switch {
		case is(name, "withscores") && !isStored:
			withScores = true
			options = rest
		case op != difference && is(name, "weights") && len(rest) >= len(inputs):
			for i := range inputs {
				inputs[i].weight, err = parseScore(rest[i])
				if err != nil {
					return nil, false, replyError("ERR weight value is not a float")
				}
			}
			options = rest[len(inputs):]
		case op != difference && is(name, "aggregate") && len(rest) > 0:
			aggregate = aggregators[string(bytes.ToLower(rest[0]))]
			if aggregate == nil {
				return nil, false, errSyntax
			}
			options = rest[1:]
		default:
			return nil, false, errSyntax
		}
	}

	return aggregate, withScores, nil
}

// combine returns the result of the operation, in no particular order.
func (op operation) combine(inputs []input, aggregate aggregator) []collection.Member {
	if op != difference { // Redis adds in this order, which determines how the sums are rounded
		bySize := func(a, b input) int { return len(a.members) - len(b.members) }
		slices.SortStableFunc(inputs, bySize)
	}

	var result collection.Index
	var occurrences []int // for each member of result
	for i, in := range inputs {
		for _, m := range in.members {
			score := float64(m.Score * in.weight) // the conversion prevents a fused multiply-add
			if op == union {
				score = zeroIfNaN(score)
			}
			if at := result.Find(m.Name); at >= 0 {
				result.Members[at].Score = aggregate(result.Members[at].Score, score)
				occurrences[at]++
			} else if i == 0 || op == union {
				result.Add(collection.Member{Score: zeroIfNaN(score), Name: m.Name})
				occurrences = append(occurrences, 1)
			}
		}
	}

	kept := result.Members[:0]
	for at, n := range occurrences {
		isInAll := n == len(inputs)
		isOnlyInFirst := n == 1 // a difference has taken members only from the first input
		switch {
		case op == union, op == intersection && isInAll, op == difference && isOnlyInFirst:
			kept = append(kept, result.Members[at])
		}
	}
	return kept
}
