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
	chooseExpiry         rule = "the deletion of an expired key is chosen before a transaction uses the key"
	carryUnapplied       rule = "a record repeats the unapplied writes of the previous record"
	oneAcceptPerKey      rule = "the writes of successive records to one key are applied in order"
	applyBeforeClear     rule = "the record is cleared only after its writes are chosen"
	waitWhileNamed       rule = "a plain write waits while the chosen record names its key"
	namedUntilChosen     rule = "a key stays named until a record without it is chosen"
	recoverRecord        rule = "a new leader completes the record that it finds"
	recoverBeforeServing rule = "a new leader learns the record before it serves requests"
	chooseRecovered      rule = "a recovered record is chosen again before it takes effect"
	markFirst            rule = "an empty record is chosen before the first record with writes"
	keepCleared          rule = "the tombstone of the record is never purged"
	fenceCleared         rule = "a new leader proposes even a cleared record anew"
	retryOnlyIfLost      rule = "a transaction is retried only if the chosen record is older than its own"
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
	{useRecord, 32},
	{recordForOneWrite, 1289},
	{writeBack, 61},
	{confirmReads, 917},
	{chooseExpiry, 35},
	{carryUnapplied, 44},
	{oneAcceptPerKey, 1094},
	{applyBeforeClear, 1},
	{waitWhileNamed, 13},
	{namedUntilChosen, 28},
	{recoverRecord, 0},
	{recoverBeforeServing, 15},
	{chooseRecovered, 109},
	{markFirst, 1300},
	{keepCleared, 88},
	{fenceCleared, 111},
	{retryOnlyIfLost, 88},
	{moveRecord, 20},
	{pauseCommits, 480},
	{pausePurges, 3725},
	{pauseUntilLast, 72},
	{restoreRecord, 45},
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
	for _, event := range []string{"records recovered", "transactions retried", "values expired",
		"tombstones purged", "moves", "restores"} {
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
