package txnmodel

import (
	"flag"
	"testing"
)

var schedules = flag.Uint64("schedules", 0, "number of schedules to run, or to search for each rule")

// rule is a rule of the protocol that a schedule can leave out.
type rule string

const (
	useRecord            rule = "a transaction commits through the commit record"
	recordForOneWrite    rule = "one write that depends on other keys needs the record too"
	lockReads            rule = "checked and read keys are locked until the record is chosen"
	writeBack            rule = "a value found on a minority is chosen before it is used"
	confirmReads         rule = "a transaction without writes confirms the round"
	commitExpiry         rule = "a transaction commits the deletion of an expired key that it reads"
	carryUnapplied       rule = "a record repeats the unapplied writes of the previous record"
	oneAcceptPerKey      rule = "the writes of successive records to one key are applied in order"
	applyBeforeClear     rule = "the record is cleared only after its writes are chosen"
	namedThroughRecord   rule = "a key that the chosen record names changes only through a record"
	namedUntilChosen     rule = "a key stays named until a record without it is chosen"
	recoverRecord        rule = "a new leader completes the record that it finds"
	recoverBeforeServing rule = "a new leader learns the record before it serves requests"
	chooseRecovered      rule = "a recovered record is chosen again before it takes effect"
	fenceWrite           rule = "a new leader proposes a record before its first write"
	fenceWriteBack       rule = "a new leader proposes a record before its first write-back"
	moveRecord           rule = "the record moves with its partition"
	pauseCommits         rule = "acceptors accept no record during a backup"
	pauseClears          rule = "acceptors do not clear the record during a backup"
	pausePurges          rule = "acceptors purge no tombstone during a backup"
	pauseAll             rule = "a backup pauses all acceptors, not only a majority"
	pauseUntilLast       rule = "the pause lasts until the last checkpoint"
	verifyPause          rule = "a backup is repeated if the pause was interrupted"
	restoreRecord        rule = "a restore completes the record"
)

// counterexamples has a seed that fails without each rule, except for the rules that have a scenario.
// After a change of the model, run the test with -schedules 100000 -v to find new seeds.
var counterexamples = []struct {
	without rule
	seed    uint64
}{
	{useRecord, 17},
	{recordForOneWrite, 4125},
	{writeBack, 994},
	{confirmReads, 1681},
	{commitExpiry, 1},
	{carryUnapplied, 13},
	{oneAcceptPerKey, 1156},
	{applyBeforeClear, 15},
	{namedThroughRecord, 47},
	{namedUntilChosen, 635},
	{recoverRecord, 3},
	{recoverBeforeServing, 3},
	{chooseRecovered, 79},
	{fenceWrite, 511},
	{moveRecord, 12},
	{pauseCommits, 56},
	{pauseClears, 1489},
	{pausePurges, 6413},
	{pauseAll, 1489},
	{pauseUntilLast, 703},
	{restoreRecord, 13},
}

func TestTransactionsAreStrictlySerializable(t *testing.T) {
	n, counts := uint64(1000), map[string]int{}
	if *schedules != 0 {
		n = *schedules
	} else if testing.Short() {
		n = 50
	}
	for seed := range n {
		if violation := run(seed, "", counts); violation != "" {
			t.Fatalf("seed %d: %s", seed, violation)
		}
	}
	for _, event := range []string{"records recovered", "values expired", "tombstones purged", "moves", "restores"} {
		if t.Logf("%s: %d", event, counts[event]); counts[event] == 0 {
			t.Errorf("no schedule had any %s", event)
		}
	}
}

func TestEveryRuleIsNecessary(t *testing.T) {
	for _, c := range counterexamples {
		fails := func(seed uint64) bool { return run(seed, c.without, map[string]int{}) != "" }
		seed := c.seed
		for seed < c.seed+*schedules && !fails(seed) {
			seed++
		}
		switch {
		case !fails(seed):
			t.Errorf("no violation without the rule that %s", c.without)
		case run(seed, "", map[string]int{}) != "":
			t.Errorf("seed %d also fails with all rules", seed)
		case seed != c.seed:
			t.Logf("seed %d: %s", seed, c.without)
		}
	}
}
