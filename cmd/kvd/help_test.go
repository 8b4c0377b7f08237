package main

import (
	"bytes"
	"fmt"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/commands"
)

// newRootCommand returns the command tree as "kvd --help" sees it.
func newRootCommand() *cobra.Command {
	root := commands.RootCommand(cli.NewEnv(nil, nil))
	root.InitDefaultHelpCmd()
	return root
}

// commandTree returns cmd and all of its visible descendants, parents first.
func commandTree(cmd *cobra.Command) []*cobra.Command {
	all := []*cobra.Command{cmd}
	for _, c := range cmd.Commands() {
		if c.IsAvailableCommand() {
			all = append(all, commandTree(c)...)
		}
	}
	return all
}

func findCommand(t *testing.T, root *cobra.Command, name string) *cobra.Command {
	t.Helper()
	cmd, _, err := root.Find([]string{name})
	if err != nil || cmd.Name() != name {
		t.Fatalf("command %s not found: %v", name, err)
	}
	return cmd
}

func TestEveryCommandHasAGroup(t *testing.T) {
	root := newRootCommand()
	for _, cmd := range root.Commands() {
		if !root.ContainsGroup(cmd.GroupID) {
			t.Errorf("%s has no group; add it with addCommandGroup in rootCommand", cmd.CommandPath())
		}
	}
}

func TestEveryServerFlagHasAGroup(t *testing.T) {
	root := newRootCommand()
	for _, cmd := range []*cobra.Command{root, findCommand(t, root, "serve")} {
		own, _ := cli.SplitUngroupedFlags(cmd)
		for _, f := range own {
			t.Errorf("%s --%s has no group; add it to serverFlagGroups", cmd.CommandPath(), f.Name)
		}
	}
}

func TestHelpListsEveryFlagAndCommandOnce(t *testing.T) {
	for _, cmd := range commandTree(newRootCommand()) {
		var stdout, stderr bytes.Buffer
		args := append(strings.Fields(cmd.CommandPath())[1:], "--help")
		if code := commands.Run(args, strings.NewReader(""), &stdout, &stderr); code != cli.ExitOK || stderr.Len() > 0 {
			t.Fatalf("%s --help: exit code %d, stderr %q", cmd.CommandPath(), code, &stderr)
		}
		help := stdout.String()
		listed := map[string]int{}
		for line := range strings.Lines(help) {
			// The name of a flag starts in column 6; wrapped descriptions are indented further.
			if len(line) > 8 && line[6:8] == "--" && (line[:6] == "      " || line[2] == '-') {
				name, _, _ := strings.Cut(strings.Fields(line[8:])[0], "[=true|false]")
				listed[name]++
			}
			if n := len(strings.TrimRight(line, "\n")); n > cli.HelpColumns && strings.HasPrefix(line, "      ") {
				t.Errorf("%s --help has a flag description of %d columns: %s", cmd.CommandPath(), n, line)
			}
		}
		_ = cmd.InheritedFlags() // adds them to cmd.Flags
		cmd.Flags().VisitAll(func(f *pflag.Flag) {
			if !f.Hidden && listed[f.Name] != 1 || f.Hidden && listed[f.Name] != 0 {
				t.Errorf("%s --help lists --%s %d times", cmd.CommandPath(), f.Name, listed[f.Name])
			}
		})
		for _, sub := range cmd.Commands() {
			line := fmt.Sprintf("\n  %-*s %s\n", sub.NamePadding(), sub.Name(), sub.Short)
			if n := strings.Count(help, line); n != 1 && sub.IsAvailableCommand() {
				t.Errorf("%s --help lists %s %d times", cmd.CommandPath(), sub.Name(), n)
			}
		}
	}
}
