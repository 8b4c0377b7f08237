// Package release holds the version number that kvd and kvbench report. The scripts in
// cmd/kvd/package read the number from this file. The Helm chart, the changelog and the manual
// repeat it, and a test fails if one of them disagrees.
package release

import (
	"regexp"
	"runtime/debug"
)

// Number is the version that this source tree is, or will be released as.
const Number = "2.0"

// These are set by cmd/kvd/package/build.
var (
	packagedVersion string // the packager's own version, if any, which replaces all of Version
	packagedCommit  string // Go records no commit in a Git worktree
)

// Version returns Number, followed by the commit if the build has recorded one. Examples are "0.6",
// "0.6+0123456789ab" and, for a modified tree, "0.6+0123456789ab.changes". It contains no spaces,
// because it is also a value in the memcached protocol.
func Version() string {
	if packagedVersion != "" {
		return packagedVersion
	}
	info, ok := debug.ReadBuildInfo()
	if !ok {
		return Number
	}
	return versionOf(info)
}

func versionOf(info *debug.BuildInfo) string {
	commit := packagedCommit
	changes := ""
	// When kvd is built as a tool of another module (go get -tool kvd/cmd/kvd), the commit is known
	// only as the end of the pseudo-version of the replacement URL.
	if m := info.Main.Replace; m != nil {
		commit = regexp.MustCompile(`\b[0-9a-f]{12}$`).FindString(m.Version)
	}

	for _, s := range info.Settings {
		switch {
		case s.Key == "vcs.revision":
			commit = s.Value[:min(12, len(s.Value))]
		case s.Key == "vcs.modified" && s.Value == "true":
			changes = ".changes"
		}
	}

	if commit == "" {
		return Number
	}
	return Number + "+" + commit + changes
}
