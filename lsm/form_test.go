package lsm

import (
	"flag"
	"os"
	"strings"
	"testing"
)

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

// slowTests are those that cost the most time in the short form.
const slowTests = `
	TestBurstsOfDeletionsRewriteLittle TestColdCrashAnywhere TestColdHistories TestColdMoveOnAFullDisk
	TestColdReadsAddUpAcrossMerges TestColdStoreAway TestColdStretchesMove
	TestColdTableStaysColdAfterFewWrites TestColdTableWithHotKeys TestDamageMatrix
	TestDeletedDataLeaveTheDisk TestFaultsInACrowd TestFewTablesOfManyFlushes TestFewTablesOfShortRuns
	TestFlushBesideBusyGoroutines TestKeysBetweenColdTablesStay TestKeysInOrderAreCompressed TestLimits
	TestMarkedKeysPassThrough TestMergeSparesColdTables TestOpenSnapshotCausesNoRewriting
	TestOrderGrowsAsItWouldBeSorted TestOverwrittenKeyNeverVanishes TestRestoreCrashAnywhere
	TestRestoreFaultAnywhere TestSalvage TestScrubAmidEverything TestScrubRandomDamage
	TestShortLivedPairsCostNothingLater TestSortOfFlushYields TestSyncBesideSpinners
	TestTakingFromAQueueIsLinear TestTakingWhatComesAnywhereIsLinear
	TestVersionsOfClosedSnapshotsLeaveTheDisk TestWhatSmallValuesReplaceLeavesTheDisk`

// skipSlowTestsIfShort makes -short leave out slowTests, unless -run or -skip selects the tests.
func skipSlowTestsIfShort() {
	flag.Parse()
	skip := flag.Lookup("test.skip").Value
	if testing.Short() && skip.String() == "" && flag.Lookup("test.run").Value.String() == "" {
		_ = skip.Set("^" + strings.Join(strings.Fields(slowTests), "$|^") + "$") // it accepts any string
	}
}
