package cli

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"kvd/cmd/kvd/internal/display"
	"kvd/netquic"
)

// ExpandHome replaces a leading ~ with the home directory. A shell does not do so in --data=~/kvd,
// in a configuration file or in a service unit.
func ExpandHome(path string) (string, error) {
	if !strings.HasPrefix(path, "~") {
		return path, nil
	}
	if _, err := os.Lstat(path); !errors.Is(err, fs.ErrNotExist) {
		return "", fmt.Errorf("the path is ambiguous because it also exists in the current "+
			"directory; use ./%s for that one, or the full path of your home directory", path)
	}

	user, below, _ := strings.Cut(path[1:], "/")
	if user != "" {
		return "", fmt.Errorf("cannot expand the home directory of user %s; use the full path, or "+
			"./%s for a name in the current directory", user, path)
	}

	home, err := os.UserHomeDir()
	if err != nil {
		return "", fmt.Errorf("cannot find your home directory (%w); use the full path", err)
	}
	return strings.TrimSuffix(home, "/") + "/" + below, nil
}

// expandFlag is ExpandHome for a flag that is a path.
func expandFlag(f *pflag.Flag) error {
	if !IsPath(f) {
		return nil
	}
	path, err := ExpandSetting(f.Name, f.Value.String())
	if err != nil {
		return fmt.Errorf("%s %q: %w", f.Name, ShownValue(f.Name, f.Value.String()), err)
	}
	return f.Value.Set(path)
}

// ExpandSetting is ExpandHome for the value of the named flag.
func ExpandSetting(name, value string) (string, error) {
	path, err := ExpandHome(value)
	if err != nil && namesSecretFile(name) { // the error may quote the secret itself
		return "", errors.New("cannot expand ~; use the full path of the file")
	}
	return path, err
}

// ShownValue returns the value of the named flag without a secret that it has by mistake.
func ShownValue(name, value string) string {
	if value != "" && namesSecretFile(name) {
		return netquic.SecretFileName(value)
	}
	return display.HideSecrets(value)
}

// expandArguments is ExpandHome for the arguments of a command, in place.
func expandArguments(cmd *cobra.Command, args []string) error {
	if argument := ArgumentOf(cmd); argument != "DIR" && argument != "FILE" {
		return nil
	}
	for i := range args {
		path, err := ExpandHome(args[i])
		if err != nil {
			return fmt.Errorf("%s: %w", args[i], err)
		}
		args[i] = path
	}
	return nil
}

// NamesDirectory reports whether the value of a flag of cmd can be the path of a directory.
func NamesDirectory(cmd *cobra.Command, flag string) bool {
	switch flag {
	case "data", "dir", "tls":
		return true
	case "backup", "tier": // or a URL
		return true
	case "to": // for scan and export, --to is a key
		return cmd.Name() == "salvage" || cmd.Name() == "adopt"
	}
	return false
}

// NamesFile reports whether the value of a flag can be the path of a file.
func NamesFile(flag string) bool {
	switch flag {
	case "config", "jsonl", "known-nodes", "join", "cursor-file":
		return true
	}
	return namesSecretFile(flag)
}

// namesSecretFile reports whether a flag names a file with a token or a password. Users mistake
// such a flag for one that takes the secret itself; see netquic.SecretFileName.
func namesSecretFile(flag string) bool {
	switch flag {
	case "http-token", "redis-password", "memcached-password", "token-file":
		return true
	}
	return false
}

// IsPath reports whether a flag names a file or a directory.
func IsPath(f *pflag.Flag) bool {
	_, directory := f.Annotations[cobra.BashCompSubdirsInDir]
	_, file := f.Annotations[cobra.BashCompFilenameExt]
	return directory || file
}

// ArgumentOf returns the first argument in the usage line of cmd, such as KEY, DIR or FILE, or ""
// if there is none.
func ArgumentOf(cmd *cobra.Command) string {
	words := strings.Fields(cmd.Use)
	if len(words) < 2 {
		return ""
	}
	return strings.Trim(words[1], "[].")
}
