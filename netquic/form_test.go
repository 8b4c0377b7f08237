package netquic

import (
	"flag"
	"strings"
	"testing"
)

// slowTests are those that cost the most time in the short form.
const slowTests = `
	TestBulkYieldsToRequests TestConcurrentCalls TestConcurrentUpdates TestDrain
	TestDuplicateNodeNameIsReported TestEcho TestHungPeerIsDisconnected TestNonMembersAreRejected
	TestPeersArePartitioned TestPeersDeliver TestPollsAreCountedOnce TestServerThatStartsNothing
	TestStartedCallsOfSlowReader`

// skipSlowTestsIfShort makes -short leave out slowTests, unless -run or -skip selects the tests.
func skipSlowTestsIfShort() {
	flag.Parse()
	skip := flag.Lookup("test.skip").Value
	if testing.Short() && skip.String() == "" && flag.Lookup("test.run").Value.String() == "" {
		_ = skip.Set("^" + strings.Join(strings.Fields(slowTests), "$|^") + "$") // it accepts any string
	}
}
