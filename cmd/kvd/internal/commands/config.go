package commands

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/daemon"
	"kvd/cmd/kvd/internal/display"
	"kvd/cmd/kvd/internal/service"
)

// configCommand shows the settings that the other commands would use.
func configCommand(env *cli.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "config",
		Short: "Show the value and the source of every setting, and validate a file",
		Long: `Config shows the settings that kvd would use in the current environment. It does not
contact a running node. The default sizes follow from the memory that this command may use, which
can differ from that of a service. "auto" is an address that the node chooses when it starts.
*** stands for a secret in a URL, or for a missing file whose name may be the secret itself.

A setting is taken from the first of these sources that has it: the command-line flag (--listen),
the environment variable (KVD_LISTEN), the TOML file named by --config or KVD_CONFIG, the default.

If the file configures a node, the command also validates it as "kvd serve" would. An invalid file
causes only a warning, because flags may complete it. With --check, the command exits with code 2
instead. Validation changes nothing, so the node can be running. A file in /etc/kvd is validated
with the user and the environment file of the packaged service. Without a file, --check validates
the settings of a node in the environment. A KVD_ variable that is not a setting causes a warning.`,
		Example: "  kvd config\n" +
			"  sudo kvd config --check --config /etc/kvd/kvd.toml",
		Args: cli.NoArgs,
	}
	var isStrict bool
	cmd.Flags().BoolVar(&isStrict, "check", false,
		"exit with code 2 unless a node would start with the file and no flags")

	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		path, values, err := env.ReadConfig(cmd)
		if err != nil {
			return err
		}
		warnOfUnknownVariables(env, cmd.Root(), path)
		if isStrict && path == "" && !daemon.ConfiguresNode(withVariables(cmd.Root(), nil)) {
			return cli.Usagef("--check requires a file, or the settings of a node in the " +
				"environment; set --config or KVD_CONFIG")
		}

		if err := showConfig(env, cmd, path, values); err != nil {
			return err
		}
		if !isStrict && !daemon.ConfiguresNode(values) {
			return nil
		}

		err = checkNode(env, cmd.Root(), path, values)
		source := cmp.Or(path, "the environment")
		switch {
		case err == nil:
			return nil
		case errors.Is(err, fs.ErrPermission) && os.Geteuid() != 0:
			err = cli.Usagef("%s was not fully validated: %v; run the command with sudo", source,
				err)
		default:
			err = cli.InvalidConfig(source, err)
		}

		if isStrict {
			return err
		}
		fmt.Fprintf(env.Stderr, "warning: %s\n", display.HideSecrets(err.Error()))
		return nil
	}
	return cmd
}

type configRow struct {
	Name   string `json:"name"`
	Value  string `json:"value"`
	Origin string `json:"origin"`
}

// explainDefault returns the value to show for a setting that was not given. Some defaults are
// determined only when they are needed.
func explainDefault(env *cli.Env, name, value string) string {
	switch name {
	case "replicas":
		return "3 (at most one per node)"
	case "weight":
		return "1"
	case "known-nodes":
		if path, err := env.Client.KnownServers(); err == nil {
			return path
		}
	}
	return value
}

// showConfig prints all settings. values are those of the configuration file at path.
func showConfig(env *cli.Env, cmd *cobra.Command, path string,
	values map[string]string) (err error) {
	// cli.Env.Configure resolved only this command's flags, so resolve those of all others here.
	rows := map[string]configRow{}
	var visit func(c *cobra.Command)
	visit = func(c *cobra.Command) {
		show := func(f *pflag.Flag) {
			if f.Annotations[cli.SettingAnnotation] == nil || rows[f.Name].Name != "" ||
				err != nil {
				return
			}
			var origin string
			if origin, err = cli.Resolve(f, values, path); err == nil {
				rows[f.Name] = configRow{f.Name, cli.ShownValue(f.Name, f.Value.String()), origin}
			}
		}

		c.Flags().VisitAll(show)
		c.PersistentFlags().VisitAll(show)
		for _, sub := range c.Commands() {
			visit(sub)
		}
	}

	visit(cmd.Root())
	if err != nil {
		return &cli.UsageError{Err: err}
	}

	derived := daemon.DerivedDefaults(withVariables(cmd.Root(), values))
	table := env.NewTable("SETTING", "VALUE", "SOURCE")
	for _, name := range cli.SettingNames(cmd.Root()) {
		row := rows[name]
		// The row may come from another command's flag of the same name. env.Origins records
		// whether the setting was given on this command line.
		if o := env.Origins[name]; o == cli.OriginFlag {
			row.Origin = cli.OriginFlag
		}
		if row.Origin == cli.OriginDefault {
			row.Value = explainDefault(env, name, cmp.Or(derived[name], row.Value))
		}
		table.Add(row, row.Name, row.Value, row.Origin)
	}

	if profile, err := cli.ProfilePath(); err == nil && rows["addr"].Origin == cli.OriginDefault {
		if _, err := os.Stat(profile); err == nil {
			fmt.Fprintf(env.Stderr, "client commands take their defaults from %s\n", profile)
		}
	}
	return table.Flush()
}

// isServiceFile reports whether the configuration file at path is for the packaged service: it is
// in the service's configuration directory, and the service's state directory exists.
func isServiceFile(path string) bool {
	abs, err := filepath.Abs(path)
	if path == "" || err != nil || filepath.Dir(abs) != service.ConfigDir {
		return false
	}
	_, err = os.Stat(service.StateDir)
	return err == nil
}

// warnOfUnknownVariables checks the environment of a node with the configuration file at path.
func warnOfUnknownVariables(env *cli.Env, root *cobra.Command, path string) {
	variables := cli.Variables()
	if isServiceFile(path) {
		ofService, _ := service.ReadEnvironment(service.EnvironmentFile) // see checkNode for errors
		maps.Copy(variables, ofService)
	}
	for _, warning := range cli.UnknownVariables(root, variables) {
		fmt.Fprintf(env.Stderr, "warning: %s\n", warning)
	}
}

// withVariables returns the values of a configuration file, overridden by the environment.
func withVariables(root *cobra.Command, values map[string]string) map[string]string {
	merged := map[string]string{}
	maps.Copy(merged, values)
	for _, name := range cli.SettingNames(root) {
		if value := os.Getenv(cli.EnvironmentName(name)); value != "" {
			merged[name] = value
		}
	}
	return merged
}

// checkNode validates the values of the configuration file at path, if any, with the environment.
func checkNode(env *cli.Env, root *cobra.Command, path string, values map[string]string) error {
	if isServiceFile(path) {
		return daemon.CheckService(values)
	}
	err := daemon.CheckSettings(withVariables(root, values))
	// The variables may be meant for a client, so they must not make a valid file fail the check.
	if err != nil && path != "" && daemon.CheckSettings(values) == nil {
		fmt.Fprintf(env.Stderr, "warning: %s is valid, but a node would not start with the "+
			"current KVD_ environment variables: %s\n", path, display.HideSecrets(err.Error()))
		return nil
	}
	return err
}
