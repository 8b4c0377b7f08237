package replication

import (
	"flag"
	"os"
	"strings"
	"testing"
)

// longForm reports whether the tests run at full size, as they do in .ci/run.
var longForm = os.Getenv("KVD_TEST_LONG") != ""

// byForm selects the size of a test: with -short, by default, or with KVD_TEST_LONG set.
func byForm[T any](short, normal, long T) T {
	switch {
	case testing.Short():
		return short
	case os.Getenv("KVD_TEST_LONG") != "": // read during a test, so that the cache of go test sees it
		return long
	}
	return normal
}

// slowTests take about half a second or more and have no smaller size.
const slowTests = `
	TestAtomicKeysSurviveDisks TestBusyPartitionCountsAgain TestChangeOfVotersIsEnded
	TestClusterServesWithOneOwnerAway TestClusterWithColdData TestColdRuns
	TestExpiredValuesLeaveAsFastAsTheyCome TestExpiredValuesLeaveTheDisk TestExpirySimulation
	TestHotHintDoesNotStopTrees TestManyHintsForFormerOwners TestManyMembers TestMovedKeysLeaveNoTimes
	TestMovesAreNotSeen TestNewDiskWaitsForTheTopology TestNodeGrowsAmidWritesAndPowerCuts
	TestNodeThatTakesNothingIsLeftAlone TestOnlyEmptyBucketBecomesLinearizable TestOutageIsMadeUpFor
	TestQuestionsAboutLongKeysFitAMessage TestRecoverCluster TestRecoveryLeavesBehind
	TestRoundsGrowWithTheLogarithm TestScansDuringFaults TestScansShareWhatIsReadAhead
	TestSomebodyDecides TestTimersComeInTime TestTombstonesAreCollectedAsFastAsTheyCome
	TestValuesTakenApartFitTogether TestValuesThatFitNoAnswerAreReadApart
	TestWhatIsOnItsWayIsNotSentAgain TestWhoLeftBeginsAgain
	TestWritesWithoutContextReplaceWhatOthersHave TestRollingWipeGatedOnReadinessLosesNothing
	TestReadinessDoesNotWaitForNodesThatAreDown TestEmptyNodeCatchesUpOnPartitionsBeyondItsList
	TestReplacementOfDeadNodeIsReadyWithItsData`

// skipSlowTestsIfShort makes -short leave out slowTests, unless -run or -skip selects the tests.
func skipSlowTestsIfShort() {
	flag.Parse()
	skip := flag.Lookup("test.skip").Value
	if testing.Short() && skip.String() == "" && flag.Lookup("test.run").Value.String() == "" {
		_ = skip.Set("^" + strings.Join(strings.Fields(slowTests), "$|^") + "$") // it accepts any string
	}
}
