// Package invariants provides assertions that tests check and a release build skips:
//
//	if invariants.Enabled {
//		invariants.Assert(!promised.Less(accepted), "accepted is at most promised")
//	}
//
// Every assertion is inside such a block, or in a function that only such blocks call and whose
// name begins with "assert" or "check". A release build thus evaluates nothing but the branch. An
// assertion changes no state, apart from fields that only assertions read. It holds for any input
// from a peer, a client or a disk. Invalid input is an error instead.
//
// Enabled is a variable, and not a constant behind a build tag, because a plain "go test" must
// check the assertions and a plain "go build" must not, and the go command gives both the same
// tags. It also lets them share compiled packages.
//
// Assertions are enabled in the test binaries of this module, except with -bench or
// -invariants=false. A test that measures a cost calls testform.DisableAssertions. Any other binary
// has them if it is linked with
//
//	-ldflags=-X=kvd/replication/internal/invariants.forced=true
package invariants

import (
	"flag"
	"os"
	"runtime/debug"
	"slices"
	"strings"
)

// Enabled reports whether assertions are checked. A release build never writes it.
var Enabled bool

// forced is set by the linker.
var forced string

func init() {
	if info, ok := debug.ReadBuildInfo(); ok && info.Main.Path == "kvd" && isOwnTest(info.Path) {
		// The flags are not parsed yet, and package initializers may already reach assertions.
		isBenchmark := slices.ContainsFunc(os.Args, isBenchmarkFlag)
		flag.BoolVar(&Enabled, "invariants", !isBenchmark, "check the assertions of replication")
	}
	if forced == "true" {
		Enabled = true
	}
}

// isOwnTest reports whether a main package is a test of this module. Unlike testing.Testing, it
// excludes the tests of a program that embeds kvd, and does not link package testing.
func isOwnTest(path string) bool {
	return strings.HasPrefix(path, "kvd/") && strings.HasSuffix(path, ".test")
}

func isBenchmarkFlag(arg string) bool {
	name, _, _ := strings.Cut(arg, "=")
	return name == "-test.bench"
}

// Violation is the value with which Assert panics. It is the sentence that states the invariant.
type Violation string

// Error returns the text by which kvprove recognizes a failed assertion.
func (v Violation) Error() string { return "invariant violated: " + string(v) }

// Assert panics unless the invariant holds. It takes no values to print, because they would escape
// to the heap in a release build too.
func Assert(holds bool, invariant Violation) {
	if !holds {
		panic(invariant)
	}
}
