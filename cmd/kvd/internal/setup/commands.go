package setup

import (
	"fmt"
	"time"

	"github.com/spf13/cobra"

	"kvd/cmd/kvd/internal/cli"
)

// Command returns the command "kvd setup".
func Command(env *cli.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "setup",
		Short: "Form a cluster from machines that have the kvd package installed",
		Long: `Setup configures the service that the kvd package installs. Run "kvd setup init" on
the first machine, "kvd setup join" on each other node, and "kvd setup client" on each client.
Every command is safe to repeat. See docs/deployment.md.`,
		Example: `  sudo kvd setup init n2=10.0.0.2 n3=10.0.0.3 --client app
  sudo kvd setup join n2.invite       # on 10.0.0.2
  sudo kvd setup join n3.invite       # on 10.0.0.3
  kvd setup client app.credentials    # on a client`,
	}
	cli.RequireSubcommand(cmd)
	cmd.AddCommand(initCommand(env), inviteCommand(env), joinCommand(env), clientCommand(env))
	return cmd
}

const inviteesHelp = `For each argument NAME=HOST, the command writes NAME.invite to the current
directory. HOST is the IP address or the host name of that node. Separate several with commas; the
node's certificate is valid for all of them. For each --client NAME, the command writes
NAME.credentials. The files contain private keys, and belong to the user who ran sudo.`

const (
	clientUsage = "name of a client to create credentials for; can be repeated"
	zoneUsage   = "failure domain (rack or availability zone) of this node"
)

func initCommand(env *cli.Env) *cobra.Command {
	var o initOptions
	var clients []string
	cmd := &cobra.Command{
		Use:   "init [NAME=HOST...]",
		Short: "Make this machine the first member of a cluster, and invite the others",
		Long: `Init converts the service on this machine to n1, the first member of a new
cluster. The node keeps its data. The command sets the node's address in /etc/kvd/kvd.toml,
restarts the service, and enables it at boot.

` + inviteesHelp,
		Example: "  sudo kvd setup init n2=10.0.0.2 n3=10.0.0.3,db3.example.com --client app",
	}
	f := cmd.Flags()
	f.StringVar(&o.address, "address", "", "IP[:PORT] at which other machines reach this node "+
		"(default: the local address that routes to the invited nodes)")
	f.StringSliceVar(&o.hosts, "host", nil,
		"additional host names and IP addresses for this node's certificate")
	f.StringVar(&o.zone, "zone", "", zoneUsage)
	f.StringSliceVar(&clients, "client", nil, clientUsage)
	f.BoolVar(&o.agreed, "yes", false, "convert a node that has data without asking")
	cmd.RunE = func(cmd *cobra.Command, args []string) (err error) {
		o.invitees, err = parseInvitees(args, clients)
		if err != nil {
			return err
		}
		return withMachine(env, cmd, func(m *machine) error {
			return m.initialize(cmd.Context(), o)
		})
	}
	return cmd
}

func inviteCommand(env *cli.Env) *cobra.Command {
	var clients []string
	cmd := &cobra.Command{
		Use:   "invite [NAME=HOST...]",
		Short: "Invite more nodes and clients",
		Long: `Invite runs on the member that has the private key of the certificate authority,
which is the machine on which you ran "kvd setup init".

` + inviteesHelp,
		Example: "  sudo kvd setup invite n4=10.0.0.4 --client reports",
	}
	cmd.Flags().StringSliceVar(&clients, "client", nil, clientUsage)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		invitees, err := parseInvitees(args, clients)
		if err != nil {
			return err
		}
		if len(invitees) == 0 {
			return cli.Usagef("name at least one node (NAME=HOST) or client (--client NAME)")
		}
		return withMachine(env, cmd, func(m *machine) error {
			return m.invite(cmd.Context(), invitees)
		})
	}
	return cmd
}

func joinCommand(env *cli.Env) *cobra.Command {
	var o joinOptions
	cmd := &cobra.Command{
		Use:   "join FILE",
		Short: "Join this machine to a cluster with an invitation",
		Long: `Join makes the service on this machine a member of the cluster that issued the
invitation FILE, or - for stdin. The command installs the certificates in /var/lib/kvd/tls, updates
/etc/kvd/kvd.toml, restarts the service, enables it at boot, and waits until the node is a member.

The command changes nothing if the cluster is unreachable or if the node on this machine has data.`,
		Example: "  sudo kvd setup join n2.invite",
		Args:    cli.ExactArgs(1, "an invitation file"),
	}
	f := cmd.Flags()
	f.StringVar(&o.address, "address", "", "IP[:PORT] at which other machines reach this node "+
		"(default: the address in the invitation, or the local address that routes to the cluster)")
	f.StringVar(&o.zone, "zone", "", zoneUsage)
	addTimeoutFlag(cmd, &o.timeout)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		o.file = args[0]
		return withMachine(env, cmd, func(m *machine) error {
			return m.join(cmd.Context(), o)
		})
	}
	return cmd
}

func clientCommand(env *cli.Env) *cobra.Command {
	var timeout time.Duration
	cmd := &cobra.Command{
		Use:   "client FILE",
		Short: "Make a cluster the default of your kvd commands",
		Long: `Client installs the credentials in FILE, or - for stdin, for the current user. It
connects to the cluster, and writes the certificates and the addresses of all members to the
subdirectory kvd of your configuration directory (~/.config on Linux).

Commands then use that cluster unless you set --addr, --tls, --pin or --known-nodes. To update the
addresses after the members have changed, run the command again.`,
		Example: "  kvd setup client app.credentials",
		Args:    cli.ExactArgs(1, "a credentials file"),
	}
	addTimeoutFlag(cmd, &timeout)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		return installClient(cmd.Context(), env, args[0], timeout)
	}
	return cmd
}

const defaultTimeout = 10 * time.Second

func addTimeoutFlag(cmd *cobra.Command, timeout *time.Duration) {
	cmd.Flags().DurationVar(timeout, "timeout", defaultTimeout,
		"how long to wait for a response from the cluster")
	cli.MarkSettings(cmd.Flags(), "timeout")
}

// report prints the result of a command: v as JSON, or else text.
func report(env *cli.Env, v any, text string) error {
	if env.Output == cli.OutputJSON {
		return env.PrintJSON(v)
	}
	_, err := fmt.Fprint(env.Stdout, text)
	return err
}

// failure is an error with a suggested fix. Unlike a cli.UsageError, it does not promise that
// nothing was done.
type failure struct {
	text, hint string
}

func (f *failure) Error() string { return f.text }
func (f *failure) Hint() string  { return f.hint }

// refusef returns the error of a command that has changed nothing.
func refusef(hint, format string, args ...any) error {
	return &cli.UsageError{Err: fmt.Errorf(format, args...), Hint: hint}
}
