package cli

import (
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

const destructiveAnnotation = "kvd_destructive"

// MarkDestructive marks the named commands of root, with their subcommands, for CheckFlagValues.
func MarkDestructive(root *cobra.Command, names ...string) {
	for _, cmd := range root.Commands() {
		if slices.Contains(names, cmd.Name()) {
			cmd.Annotations = map[string]string{destructiveAnnotation: "true"}
		}
	}
}

func isDestructive(cmd *cobra.Command) bool {
	return cmd != nil &&
		(cmd.Annotations[destructiveAnnotation] != "" || isDestructive(cmd.Parent()))
}

// CheckFlagValues rejects the arguments of a destructive command if the parser would take one of
// its flags for the value of another. With unset variables, "--from $A --to $B" would select all
// keys from "--to" on. It needs the unparsed arguments, because "--from=--to" is valid.
func CheckFlagValues(cmd *cobra.Command, args []string) error {
	if !isDestructive(cmd) {
		return nil
	}
	cmd.InitDefaultHelpFlag() // also adds the inherited flags
	for i := 0; i+1 < len(args) && args[i] != "--"; i++ {
		flag := lookupFlag(cmd.Flags(), args[i])
		if flag == nil || flag.NoOptDefVal != "" { // it does not consume the next argument
			continue
		}
		if value := args[i+1]; isFlag(cmd.Flags(), value) {
			return &UsageError{
				Err: fmt.Errorf("%s needs a value, but is followed by %s; nothing was changed",
					args[i], value),
				Hint: fmt.Sprintf("check for an unset variable; to pass this value, write --%s=%s",
					flag.Name, value)}
		}
	}
	return nil
}

// lookupFlag returns the flag that arg names as "--name" or "-n", or nil.
func lookupFlag(flags *pflag.FlagSet, arg string) *pflag.Flag {
	if name, isLong := strings.CutPrefix(arg, "--"); isLong {
		return flags.Lookup(name)
	}
	if len(arg) == 2 && arg[0] == '-' {
		return flags.ShorthandLookup(arg[1:])
	}
	return nil
}

// isFlag reports whether arg is a flag, with or without a value, or ends the flags. Other arguments
// that begin with a dash, such as "-1" and "-old", are ordinary values.
func isFlag(flags *pflag.FlagSet, arg string) bool {
	name, _, _ := strings.Cut(arg, "=")
	return lookupFlag(flags, name) != nil || arg == "--" ||
		slices.Contains([]string{"-o" + OutputTable, "-o" + OutputJSON, "-o" + OutputRaw}, arg)
}
