package main

import (
	"os"
	"testing"
)

// longForm reports whether the tests run at full size, as they do in .ci/run.
var longForm = os.Getenv("KVD_TEST_LONG") != ""

// byForm selects the size of a test: with -short, by default, or with KVD_TEST_LONG set.
func byForm[T any](short, normal, long T) T {
	switch {
	case testing.Short():
		return short
	case longForm:
		return long
	}
	return normal
}

// skipUnlessLong skips a test unless KVD_TEST_LONG or -budget asks for it.
func skipUnlessLong(t *testing.T, why string) {
	t.Helper()
	if testing.Short() || !longForm && *budget == 0 {
		t.Skipf("%s; set KVD_TEST_LONG=1 to run it", why)
	}
}
