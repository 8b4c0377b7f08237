package netquic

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
