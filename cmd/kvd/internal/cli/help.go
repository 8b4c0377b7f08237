package cli

import (
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// HelpColumns is the width at which flag descriptions wrap.
const HelpColumns = 100

// flagGroupAnnotation holds the title of the help section that lists a flag.
const flagGroupAnnotation = "kvd_flag_group"

// connectionFlags is the title of the flags that select a node and authenticate it.
const connectionFlags = "Connection"

// flagGroup is one section of flags in the help of a command.
type flagGroup struct {
	Title string
	names []string
}

// ServerFlagGroups orders the flags of kvd serve in its help and in docs/reference/settings.md.
// Every visible server flag belongs to exactly one group.
var ServerFlagGroups = []flagGroup{
	{"Node", []string{"data", "listen", "admin", "memory", "log-level", "drain-timeout"}},
	{"Cluster", []string{"id", "join", "cluster", "replace", "advertise", "advertise-clients",
		"zone", "weight", "replicas", "buckets", "max-feature-level"}},
	{"Security", []string{"secure", "tls", "tls-hosts", "known-nodes",
		"insecure-any-client", "insecure-any-admin"}},
	{"HTTP front end", []string{"http", "http-token"}},
	{"Redis front end", []string{"redis", "redis-password", "redis-bucket", "redis-flush"}},
	{"Memcached front end", []string{"memcached", "memcached-password", "memcached-bucket",
		"memcached-flush", "memcached-plaintext"}},
	{"Redis and memcached front ends", []string{"as-cache", "unordered-pipelines"}},
	{"Storage engine", []string{"memtable", "cache", "compression", "separate-values",
		"scrub-period"}},
	{"Tiering", []string{"tier", "tier-after", "tier-disk", "tier-cache"}},
	{"Scheduled backup", []string{"backup", "backup-every", "backup-keep", "backup-allow"}},
}

// ClientFlagGroup lists the flags that AddClientFlags defines.
var ClientFlagGroup = flagGroup{connectionFlags,
	[]string{"addr", "timeout", "tls", "cert", "token-file", "pin", "known-nodes"}}

// GroupFlags assigns flags that are already defined to sections of the help.
func GroupFlags(flags *pflag.FlagSet, groups ...flagGroup) {
	for _, g := range groups {
		for _, name := range g.names {
			// SetAnnotation fails only for a flag that does not exist.
			err := flags.SetAnnotation(name, flagGroupAnnotation, []string{g.Title})
			if err != nil {
				panic(err)
			}
		}
	}
}

// flagGroupOf returns the title of the section that lists f, or "" if f is in no group.
func flagGroupOf(f *pflag.Flag) string {
	return strings.Join(f.Annotations[flagGroupAnnotation], "")
}

// FlagsInGroup returns the flags that cmd has assigned to g, in the order of g.
func FlagsInGroup(cmd *cobra.Command, g flagGroup) []*pflag.Flag {
	var flags []*pflag.Flag
	for _, name := range g.names {
		if f := cmd.Flags().Lookup(name); f != nil && flagGroupOf(f) == g.Title {
			flags = append(flags, f)
		}
	}
	return flags
}

// SplitUngroupedFlags returns the visible flags of cmd that are in no group: those that cmd
// defines, and those that every command has.
func SplitUngroupedFlags(cmd *cobra.Command) (own, global []*pflag.Flag) {
	_ = cmd.InheritedFlags() // merges the persistent flags of all ancestors into cmd.Flags
	cmd.Flags().VisitAll(func(f *pflag.Flag) {
		switch {
		case f.Hidden || flagGroupOf(f) != "":
			// The flag is not shown, or the section of its group lists it.
		case f.Annotations[cobra.FlagSetByCobraAnnotation] != nil,
			cmd.Root().PersistentFlags().Lookup(f.Name) == f:
			global = append(global, f)
		default:
			own = append(own, f)
		}
	})
	return own, global
}

// AddCommandGroup adds commands to root and lists them under one title in its help.
func AddCommandGroup(root *cobra.Command, title string, commands ...*cobra.Command) {
	root.AddGroup(&cobra.Group{ID: title, Title: title})
	for _, cmd := range commands {
		cmd.GroupID = title
		root.AddCommand(cmd)
	}
}

// PrintUsage prints the part of the help that follows the description. It replaces cobra's
// template, which can neither group flags nor wrap their descriptions.
func PrintUsage(cmd *cobra.Command) error {
	var b strings.Builder
	fmt.Fprintf(&b, "Usage:\n  %s\n", cmd.UseLine())
	if cmd.HasAvailableSubCommands() {
		fmt.Fprintf(&b, "  %s [command]\n", cmd.CommandPath())
	}
	if len(cmd.Aliases) > 0 {
		fmt.Fprintf(&b, "\nAliases:\n  %s\n", cmd.NameAndAliases())
	}
	if cmd.HasExample() {
		fmt.Fprintf(&b, "\nExamples:\n%s\n", cmd.Example)
	}
	for _, g := range cmd.Groups() {
		writeCommands(&b, g.Title+" commands", cmd, g.ID)
	}
	writeCommands(&b, "Commands", cmd, "")

	own, global := SplitUngroupedFlags(cmd)
	writeFlags(&b, "Flags", own)
	for _, g := range ServerFlagGroups {
		writeFlags(&b, g.Title+" flags", FlagsInGroup(cmd, g))
	}
	writeFlags(&b, ClientFlagGroup.Title+" flags", FlagsInGroup(cmd, ClientFlagGroup))
	writeFlags(&b, "Global flags", global)
	if cmd.HasAvailableSubCommands() {
		fmt.Fprintf(&b, "\nUse \"%s [command] --help\" for more information about a command.\n",
			cmd.CommandPath())
	}
	_, err := io.WriteString(cmd.OutOrStderr(), b.String())
	return err
}

// writeCommands writes the subcommands of parent that are in a group. It writes nothing if there
// are none.
func writeCommands(b *strings.Builder, title string, parent *cobra.Command, groupID string) {
	heading := "\n" + title + ":\n"
	for _, cmd := range parent.Commands() {
		if cmd.GroupID == groupID && (cmd.IsAvailableCommand() || cmd.Name() == "help") {
			fmt.Fprintf(b, "%s  %-*s %s\n", heading, cmd.NamePadding(), cmd.Name(), cmd.Short)
			heading = ""
		}
	}
}

// writeFlags writes one section of flags in the given order. It writes nothing if there are none.
func writeFlags(b *strings.Builder, title string, flags []*pflag.Flag) {
	if len(flags) == 0 {
		return
	}
	section := pflag.NewFlagSet(title, pflag.ContinueOnError)
	section.SortFlags = false
	for _, f := range flags {
		section.AddFlag(f)
	}
	fmt.Fprintf(b, "\n%s:\n%s", title, section.FlagUsagesWrapped(HelpColumns))
}
