package commands

import (
	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"kvd/cmd/kvd/internal/cli"
)

// configCommand shows the settings that the other commands would use.
func configCommand(env *cli.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "config",
		Short: "Show the value and the source of every setting",
		Long: `Config shows the settings that kvd would use in the current environment. It does not
contact a running node.

A setting is taken from the first of these sources that has it: the command-line flag (--listen),
the environment variable (KVD_LISTEN), the TOML file named by --config or KVD_CONFIG, the default.`,
		Example: "  kvd config\n" +
			"  kvd config --config /etc/kvd/kvd.toml",
		Args: cli.NoArgs,
	}
	cmd.RunE = func(cmd *cobra.Command, _ []string) error { return showConfig(env, cmd) }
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
	case "known-nodes":
		if path, err := env.Client.KnownServers(); err == nil {
			return path
		}
	}
	return value
}

func showConfig(env *cli.Env, cmd *cobra.Command) error {
	// Configure resolved only this command's flags, so resolve those of all others here.
	path, values, err := env.ReadConfig(cmd)
	if err != nil {
		return err
	}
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
				rows[f.Name] = configRow{f.Name, f.Value.String(), origin}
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
	table := env.NewTable("SETTING", "VALUE", "SOURCE")
	for _, name := range cli.SettingNames(cmd.Root()) {
		row := rows[name]
		if o := env.Origins[name]; o == cli.OriginFlag {
			row.Origin = cli.OriginFlag
		}
		if row.Origin == cli.OriginDefault {
			row.Value = explainDefault(env, name, row.Value)
		}
		table.Add(row, row.Name, row.Value, row.Origin)
	}
	return table.Flush()
}
