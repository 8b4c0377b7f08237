package cli

import (
	"maps"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"kvd/cmd/kvd/internal/display"
)

// settingsOf returns what the user has given to cmd, except for keys and values. An error hides the
// secrets in these. Data can look like a secret too, but must be shown as it is.
func (env *Env) settingsOf(cmd *cobra.Command) []string {
	settings := slices.Collect(maps.Values(env.fileSettings))
	for name, value := range Variables() {
		if strings.HasPrefix(name, "KVD_") || strings.HasPrefix(name, "AWS_") {
			settings = append(settings, value)
		}
	}
	if cmd == nil {
		return settings
	}

	cmd.Flags().VisitAll(func(f *pflag.Flag) {
		if list, ok := f.Value.(pflag.SliceValue); ok && !takesData(cmd, f) {
			settings = append(settings, list.GetSlice()...)
		} else if !takesData(cmd, f) {
			settings = append(settings, f.Value.String())
		}
	})

	argument := ArgumentOf(cmd)
	isBucket := cmd.HasParent() && cmd.Parent().Name() == "bucket"
	if argument != "KEY" && argument != "PREFIX" && !isBucket {
		settings = append(settings, cmd.Flags().Args()...)
	}
	return settings
}

// takesData reports whether the value of a flag of cmd is a key, a prefix or a value.
func takesData(cmd *cobra.Command, f *pflag.Flag) bool {
	switch f.Name {
	case "prefix", "read", "write", "read-write", "get", "put", "del":
		return true
	case "from", "to": // elsewhere, these are clusters or directories
		return slices.Contains([]string{"scan", "del", "export", "watch"}, cmd.Name())
	}
	return strings.HasPrefix(f.Name, "if-")
}

// settingsError wraps an error about settings that settingsOf does not know, such as a flag that
// was rejected or the environment of the service. Its text has no secrets.
type settingsError struct{ error }

func (e settingsError) Error() string { return display.HideSecrets(e.error.Error()) }
func (e settingsError) Unwrap() error { return e.error }
