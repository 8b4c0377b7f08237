package main

import (
	"regexp"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/commands"
)

// TestPathFlagsAreAnnotated checks that every flag that names a file or directory is marked as a
// path, which enables path completion and the expansion of ~.
func TestPathFlagsAreAnnotated(t *testing.T) {
	aboutFiles := regexp.MustCompile(`\b(directory|file)\b`)
	seen := 0
	var visit func(cmd *cobra.Command)
	visit = func(cmd *cobra.Command) {
		cmd.Flags().VisitAll(func(f *pflag.Flag) {
			takesPath := f.Value.Type() == "string" && f.Name != "pin" && f.Name != "cert" &&
				aboutFiles.MatchString(f.Usage)
			if takesPath != cli.IsPath(f) {
				t.Errorf("%s --%s takes a path: %v, but IsPath returns %v", cmd.CommandPath(), f.Name,
					takesPath, cli.IsPath(f))
			}
			if takesPath {
				seen++
			}
		})
		for _, c := range cmd.Commands() {
			visit(c)
		}
	}
	visit(commands.RootCommand((&cli.Env{})))
	if seen < 20 {
		t.Errorf("only %d flags are paths", seen)
	}
}
