//go:build man

package main

import (
	"io"
	"os"
	"path/filepath"

	"github.com/spf13/cobra/doc"

	"kvd/cmd/internal/release"
	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/commands"
)

// A binary built with the tag man writes one man page per command if its only argument is an
// absolute directory path. The tag keeps the dependencies of the generator out of release builds.
func init() {
	if len(os.Args) != 2 || !filepath.IsAbs(os.Args[1]) {
		return
	}
	root := commands.RootCommand(cli.NewEnv(io.Discard, io.Discard))
	root.DisableAutoGenTag = true
	err := doc.GenManTree(root, &doc.GenManHeader{
		Title: "KVD", Section: "1", Source: "kvd " + release.Version(), Manual: "kvd",
	}, os.Args[1])
	if err != nil {
		_, _ = os.Stderr.WriteString(err.Error() + "\n")
		os.Exit(cli.ExitFailed)
	}
	os.Exit(cli.ExitOK)
}
