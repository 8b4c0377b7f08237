package main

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

// skipUnlessLong skips a test unless KVD_TEST_LONG or -budget asks for it.
func skipUnlessLong(t *testing.T, why string) {
	t.Helper()
	if !byForm(false, *budget > 0, true) {
		t.Skipf("%s; set KVD_TEST_LONG=1 to run it", why)
	}
}

// slowTests lists the tests that take the most time under -short.
const slowTests = `
	TestDefaultHTTPPortInUse TestDemoInterruptedTwice TestDemoKeep TestHostNamesResolveLate
	TestInterruptedDemoExitsBySignal TestProcessDeaths TestProcessDiskFull TestReleasedBackupOfACluster
	TestReleasedClusterWithTier TestReleasedNamesCompile TestScripts/alone_grows
	TestScripts/backup_cluster TestScripts/bootstrap TestScripts/cluster TestScripts/datadir
	TestScripts/expire TestScripts/expire_standalone TestScripts/grow TestScripts/import_export
	TestScripts/member_list TestScripts/nodes TestScripts/recover TestScripts/replace
	TestScripts/restore TestScripts/scrub TestScripts/tier TestScripts/tier_cluster
	TestShutdownDrainsHTTPRequests TestStandaloneConvertsUnderLoad TestTimeoutCoversWholeCommand
	TestUnresponsiveAddressIsSkipped`

// skipSlowTestsIfShort makes -short leave out slowTests, unless -run or -skip selects the tests.
func skipSlowTestsIfShort() {
	flag.Parse()
	skip := flag.Lookup("test.skip").Value
	if testing.Short() && skip.String() == "" && flag.Lookup("test.run").Value.String() == "" {
		_ = skip.Set("^" + strings.Join(strings.Fields(slowTests), "$|^") + "$") // it accepts any string
	}
}
