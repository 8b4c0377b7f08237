package cli

import (
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// The flag parser takes the argument after a flag as its value, even if that argument is another
// flag. A script with an unset variable can thus run a different command than was intended. This
// file detects that mistake for the commands that change something, which are called writing
// commands.

const writingAnnotation = "kvd_writing"

// MarkWriting marks the named commands of root, with their subcommands, for CheckFlagValues.
func MarkWriting(root *cobra.Command, names ...string) {
	for _, cmd := range root.Commands() {
		if slices.Contains(names, cmd.Name()) {
			cmd.Annotations = map[string]string{writingAnnotation: "true"}
		}
	}
}

func isWriting(cmd *cobra.Command) bool {
	return cmd != nil && (cmd.Annotations[writingAnnotation] != "" || isWriting(cmd.Parent()))
}

// CheckFlagValues rejects the arguments of a command that writes if the parser would take one of
// its flags for the value of another. With unset variables, "--from $A --to $B" would select all
// keys from "--to" on. It needs the unparsed arguments, because "--from=--to" is valid.
func CheckFlagValues(cmd *cobra.Command, args []string) error {
	if !isWriting(cmd) {
		return nil
	}

	cmd.InitDefaultHelpFlag() // also adds the inherited flags
	for i := 0; i+1 < len(args) && args[i] != "--"; i++ {
		flag := lookupFlag(cmd.Flags(), args[i])
		if flag == nil || flag.NoOptDefVal != "" { // it does not consume the next argument
			continue
		}

		// "--" is an ordinary value, except as an open bound, where it selects almost all keys.
		value := args[i+1]
		if isFlag(cmd.Flags(), value) || (value == "--" && flag.Name == "from") {
			return &UsageError{
				Err: fmt.Errorf("%s needs a value, but is followed by %s; nothing was changed",
					args[i], value),
				Hint: fmt.Sprintf("check for an unset variable; to pass this value, write --%s=%s",
					flag.Name, value)}
		}
		i++ // a value of "--" does not end the flags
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

// isFlag reports whether arg is a flag, with or without a value. Other arguments that begin with a
// dash, such as "-1" and "-old", are ordinary values.
func isFlag(flags *pflag.FlagSet, arg string) bool {
	name, _, _ := strings.Cut(arg, "=")
	if lookupFlag(flags, name) != nil {
		return true
	}

	// A short flag can be joined to its value, as in "-ojson" and "-w2".
	if len(arg) <= 2 {
		return false
	}

	short := lookupFlag(flags, arg[:2])
	value := arg[2:]
	if short == nil {
		return false
	}
	if _, isLevel := short.Value.(*levelFlag); isLevel {
		return new(levelFlag).Set(value) == nil
	}
	return short.Name == "output" &&
		slices.Contains([]string{OutputTable, OutputJSON, OutputRaw}, value)
}
