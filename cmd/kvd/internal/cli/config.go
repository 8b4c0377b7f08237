package cli

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"kvd/cmd/kvd/internal/flattoml"
	"kvd/lsm/smallfile"
)

// SettingAnnotation marks a flag as a setting, which can also come from the environment or the
// configuration file: --listen is KVD_LISTEN and the key "listen". The order of precedence is flag,
// environment, file, default. Other flags, such as --prefix and --limit, apply to a single run.
const SettingAnnotation = "kvd_setting"

// These are two of the sources that Resolve returns. The others name a variable or a file.
const (
	OriginFlag    = "flag"
	OriginDefault = "default"
)

// MarkSettings marks flags that are already defined as settings.
func MarkSettings(flags *pflag.FlagSet, names ...string) {
	for _, name := range names {
		// It fails only for a flag that does not exist.
		if err := flags.SetAnnotation(name, SettingAnnotation, []string{name}); err != nil {
			panic(err)
		}
	}
}

// EnvironmentName returns the name of the environment variable for a flag.
func EnvironmentName(flag string) string {
	return "KVD_" + strings.ToUpper(strings.ReplaceAll(flag, "-", "_"))
}

// Configure completes the flags of cmd from the environment and the configuration file, and expands
// ~ in flags and arguments that are paths. If a client command names no node, it takes the
// connection settings from the user's profile or from the packaged service. It also validates the
// flags that many commands share, such as those for the expiry and the output format.
func (env *Env) Configure(cmd *cobra.Command, args []string) error {
	path, values, err := env.ReadConfig(cmd)
	// An InvalidSettingError can select an exit code which says that a restart will not help. An
	// unreadable file may become readable, as when a volume is mounted, so it gets an ordinary
	// error.
	if _, isUnreadable := errors.AsType[*fs.PathError](err); isUnreadable {
		return err
	}
	if err != nil {
		return &InvalidSettingError{err}
	}

	cmd.Flags().VisitAll(func(f *pflag.Flag) {
		if err == nil && f.Annotations[SettingAnnotation] != nil {
			env.Origins[f.Name], err = Resolve(f, values, path)
		} else if err == nil {
			err = expandFlag(f)
		}
	})

	if err == nil {
		err = expandArguments(cmd, args)
	}
	if err == nil {
		err = checkExpiry(cmd)
	}
	if err != nil {
		return &InvalidSettingError{&UsageError{Err: err}}
	}
	if err := env.checkOutput(); err != nil {
		return err
	}
	return env.applyConnectionDefaults(cmd, machineDefaults())
}

// ReadConfig reads the settings of the configuration file, if there is one.
func (env *Env) ReadConfig(cmd *cobra.Command) (path string, values map[string]string,
	err error) {
	given := cmp.Or(env.ConfigFile, os.Getenv(EnvironmentName("config")))
	if path, err = ExpandHome(given); err != nil {
		return "", nil, Usagef("config file %s: %w", given, err)
	}
	if values, err = readConfig(path, SettingNames(cmd.Root())); err != nil {
		return "", nil, &UsageError{Err: err}
	}
	env.fileSettings = values
	return path, values, nil
}

// Resolve sets a flag from its source of highest precedence and returns the name of that source.
// values are the settings of the configuration file at path.
func Resolve(f *pflag.Flag, values map[string]string, path string) (origin string, err error) {
	if origin, err = find(f, values, path); err == nil {
		err = expandFlag(f)
	}
	return origin, err
}

// find is Resolve without the expansion of paths.
func find(f *pflag.Flag, values map[string]string, path string) (origin string, err error) {
	if f.Changed {
		return OriginFlag, nil
	}

	if v := os.Getenv(EnvironmentName(f.Name)); v != "" {
		origin = "environment " + EnvironmentName(f.Name)
		err = f.Value.Set(v)
		if err != nil {
			err = fmt.Errorf("%s=%q: %w", EnvironmentName(f.Name), v, err)
		}
		return origin, err
	}

	if v, ok := values[f.Name]; ok {
		if err = f.Value.Set(v); err != nil {
			err = fmt.Errorf("%s: %s = %q: %w", path, f.Name, v, err)
		}
		return "file " + path, err
	}
	return OriginDefault, nil
}

// SettingNames returns the names of all settings of all commands, sorted.
func SettingNames(cmd *cobra.Command) []string {
	var names []string
	add := func(f *pflag.Flag) {
		if f.Annotations[SettingAnnotation] != nil {
			names = append(names, f.Name)
		}
	}
	cmd.Flags().VisitAll(add)
	cmd.PersistentFlags().VisitAll(add)
	for _, c := range cmd.Commands() {
		names = append(names, SettingNames(c)...)
	}
	slices.Sort(names)
	return slices.Compact(names)
}

// maxConfigBytes limits the size of the configuration file. All settings fit in a few lines.
const maxConfigBytes = 1 << 20

// maxQuotedBytes limits how much of an unknown key an error repeats.
const maxQuotedBytes = 100

// readConfig reads a TOML file of settings. An unknown key is an error, so that a typo is noticed.
func readConfig(path string, known []string) (map[string]string, error) {
	if path == "" {
		return nil, nil
	}

	text, err := smallfile.ReadAtMost(path, maxConfigBytes)
	if err != nil {
		return nil, fmt.Errorf("config file: %w", err)
	}
	return parseConfig(path, string(text), known)
}

// parseConfig parses the text of a configuration file.
func parseConfig(path, text string, known []string) (map[string]string, error) {
	var raw map[string]any
	if err := flattoml.Decode([]byte(text), &raw); err != nil {
		return nil, fmt.Errorf("config file %s: %w", path, err)
	}

	values := make(map[string]string, len(raw))
	for key, v := range raw {
		if !slices.Contains(known, key) {
			key = key[:min(len(key), maxQuotedBytes)]
			return nil, fmt.Errorf("config file %s: unknown key %q%s", path, key,
				didYouMean(key, known))
		}
		switch v := v.(type) {
		case string, bool, int64, float64:
			values[key] = fmt.Sprint(v)
		default:
			return nil, fmt.Errorf("config file %s: %s must be a string, a number or a boolean",
				path, key)
		}
	}

	return values, nil
}

// didYouMean returns the end of the error message for an unknown key: the closest known name or,
// if none is close, the list of all.
func didYouMean(name string, known []string) string {
	best := ""
	// distance is the largest edit distance that is still accepted. After a match, only a closer
	// name can replace it.
	distance := 1 + len(name)/3
	for _, k := range known {
		d := editDistance(strings.ToLower(strings.ReplaceAll(name, "_", "-")), k)
		if d <= distance {
			best = k
			distance = d - 1
		}
	}
	if best == "" {
		return "; valid keys: " + strings.Join(known, ", ")
	}
	return fmt.Sprintf("; did you mean %q?", best)
}

// SuggestCommand returns the subcommand that an unknown name probably means, or "". A synonym
// precedes a similar spelling, so that "set" does not suggest "get".
func SuggestCommand(parent *cobra.Command, name string) string {
	for _, c := range parent.Commands() {
		if slices.Contains(c.SuggestFor, name) {
			return c.Name()
		}
	}
	if like := parent.SuggestionsFor(name); len(like) > 0 {
		return closest(name, like)
	}
	return ""
}

// closest returns the element of names with the smallest edit distance to name.
func closest(name string, names []string) string {
	return slices.MinFunc(names, func(a, b string) int {
		return editDistance(name, a) - editDistance(name, b)
	})
}

// editDistance counts the insertions, deletions and replacements that turn a into b (Levenshtein).
func editDistance(a, b string) int {
	row := make([]int, len(b)+1)
	for j := range row {
		row[j] = j
	}

	for i := range len(a) {
		diagonal := row[0]
		row[0] = i + 1
		for j := range len(b) {
			cost := diagonal
			if a[i] != b[j] {
				cost++
			}
			diagonal = row[j+1]
			row[j+1] = min(cost, row[j+1]+1, row[j]+1)
		}
	}

	return row[len(b)]
}

// InvalidConfig returns the usage error for a configuration file with which a node would not start.
func InvalidConfig(path string, err error) error {
	err = settingsError{err}
	e := &UsageError{Err: fmt.Errorf("a node would not start with %s: %w", path, err),
		Hint: "each key in the file has the name of a flag; see: kvd serve --help"}
	if cause, ok := errors.AsType[*UsageError](err); ok && cause.Hint != "" {
		e.Hint = cause.Hint
	}
	return e
}
