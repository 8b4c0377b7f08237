package commands

import (
	"maps"
	"slices"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/daemon"
	"kvd/cmd/kvd/internal/formats"
)

// completeValues registers shell completion for the flags and arguments of cmd and its subcommands.
// By default cobra offers file names everywhere, even for keys.
func completeValues(cmd *cobra.Command) {
	for _, flags := range []*pflag.FlagSet{cmd.Flags(), cmd.PersistentFlags()} {
		flags.VisitAll(func(f *pflag.Flag) { // nothing here fails for a flag that exists
			switch {
			case cli.NamesDirectory(cmd, f.Name):
				_ = cobra.MarkFlagDirname(flags, f.Name)
				// NamesFile knows common flags by name. IsPath finds those that their command has
				// marked.
			case cli.NamesFile(f.Name), cli.IsPath(f):
				_ = cobra.MarkFlagFilename(flags, f.Name)
			default:
				_ = cmd.RegisterFlagCompletionFunc(f.Name,
					cobra.FixedCompletions(valuesOf(f), cobra.ShellCompDirectiveNoFileComp))
			}
		})
	}

	switch cli.ArgumentOf(cmd) {
	case "FILE":
		// Cobra's default is right.
	case "DIR":
		cmd.ValidArgsFunction = cobra.FixedCompletions(nil, cobra.ShellCompDirectiveFilterDirs)
	default:
		cmd.ValidArgsFunction = cobra.NoFileCompletions
	}

	for _, c := range cmd.Commands() {
		completeValues(c)
	}
}

// valuesOf returns the values to offer for a flag, if it has a small set of them.
func valuesOf(f *pflag.Flag) []string {
	if f.Value.Type() == "bool" {
		return []string{"true", "false"}
	}

	switch f.Name {
	case "output":
		return []string{cli.OutputTable, cli.OutputJSON, cli.OutputRaw}
	case "form":
		return []string{formats.CSV, formats.TSV, formats.JSON, formats.JSONL, formats.Redis,
			formats.RDB}
	case "encoding":
		return slices.Sorted(maps.Keys(formats.Encodings))
	case "durability":
		return cli.DurabilityNames[:]
	case "consistency", "r", "w":
		return []string{"ONE", "TWO", "QUORUM", "ALL"}
	case "log-level":
		return []string{"debug", "info", "warn", "error"}
	case "admin":
		return []string{cli.DefaultAdmin, "off"}
	case "http":
		return []string{daemon.DefaultHTTP, "off"}
	}

	return nil
}
