package commands

import (
	"github.com/spf13/cobra"

	"kvd/cmd/kvd/internal/cli"
	"kvd/netquic"
)

func trustCommand(env *cli.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "trust ADDR KEY",
		Short: "Pin the public key of the standalone node at an address",
		Long: `Trust records KEY as the public key of the node at ADDR in the known-nodes file,
replacing any previous key for that address. Clients that use this file reject a node that presents
a different key.

Run it before you connect to a standalone node on another machine, and after the key of a node has
changed. A node logs its key at startup, in the field "pin". Clusters do not need this command,
because clients verify cluster members with the cluster's certificate authority (--tls).`,
		Example: "  kvd trust 10.0.0.7:7400 sha256:5e20...",
		Args:    cli.ExactArgs(2, "an address and a key"),
	}
	env.AddKnownNodesFlag(cmd, cli.KnownNodesUsage)
	cmd.RunE = func(_ *cobra.Command, args []string) error {
		if err := cli.CheckAddress("addr", args[0]); err != nil {
			return err
		}
		pin, err := netquic.ParsePin(args[1])
		if err != nil {
			return &cli.UsageError{Err: err}
		}
		file, err := env.Client.KnownServers()
		if err == nil {
			err = netquic.Remember(file, args[0], pin)
		}
		if err != nil || env.Output != cli.OutputJSON {
			return err
		}
		return env.PrintJSON(struct {
			Addr string `json:"addr"`
			Key  string `json:"key"`
			File string `json:"known_nodes"`
		}{args[0], pin.String(), file})
	}
	return cmd
}
