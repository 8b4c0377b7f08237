package cli

import (
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"

	"github.com/spf13/cobra"
)

// otherVariables have a meaning although they are not settings. KVD_TARGET is read by kvbench.
var otherVariables = []string{"KVD_AWS_CREDENTIALS", "KVD_CONFIG", "KVD_TARGET", tokenVariable}

// Variables returns the environment of the process by name.
func Variables() map[string]string {
	variables := map[string]string{}
	for _, entry := range os.Environ() {
		name, value, _ := strings.Cut(entry, "=")
		variables[name] = value
	}
	return variables
}

// UnknownVariables returns a warning for each variable that looks like a setting of a command below
// root, but is none. Unlike an unknown flag, it is not an error, because other programs share the
// environment: Kubernetes, for example, defines KVD_PORT for a Service named kvd. A warning never
// contains the value, which may be a secret.
func UnknownVariables(root *cobra.Command, variables map[string]string) (warnings []string) {
	known := slices.Clone(otherVariables)
	for _, name := range SettingNames(root) {
		known = append(known, EnvironmentName(name))
	}

	for _, name := range slices.Sorted(maps.Keys(variables)) {
		upper := strings.ToUpper(name)
		isForTests := strings.HasPrefix(name, "KVD_TEST_")
		if !strings.HasPrefix(upper, "KVD_") || isForTests || variables[name] == "" ||
			slices.Contains(known, name) {
			continue
		}
		advice := `"kvd config" lists all settings`
		if like := closest(upper, known); editDistance(upper, like) <= 2 {
			advice = fmt.Sprintf("did you mean %s?", like)
		}
		warnings = append(warnings,
			fmt.Sprintf("the environment variable %s is not a setting and is ignored; %s", name,
				advice))
	}

	return warnings
}
