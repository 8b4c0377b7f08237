//go:build man

package main

import (
	"io"
	"os"
	"path/filepath"

	"github.com/spf13/cobra/doc"
)

// A binary built with the tag man writes one man page per command if its only argument is an
// absolute directory path. The tag keeps the dependencies of the generator out of release builds.
func init() {
	if len(os.Args) != 2 || !filepath.IsAbs(os.Args[1]) {
		return
	}
	p := &program{stdin: os.Stdin, stdout: io.Discard, stderr: io.Discard,
		origins: map[string]string{}}
	root := p.rootCommand()
	root.DisableAutoGenTag = true
	err := doc.GenManTree(root, &doc.GenManHeader{
		Title: "KVD", Section: "1", Source: "kvd " + version(), Manual: "kvd",
	}, os.Args[1])
	if err != nil {
		_, _ = os.Stderr.WriteString(err.Error() + "\n")
		os.Exit(exitFailed)
	}
	os.Exit(exitDone)
}
