package commands

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"github.com/spf13/cobra"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/platform"
	"kvd/cmd/kvd/internal/service"
	"kvd/cmd/kvd/internal/setup"
	"kvd/netquic"
	"kvd/replication/client"
)

// An invitation is a file with all that a new node needs to join: its certificate and private key,
// the CA certificate, and the addresses of the members.
//
// The command may run as root on the certificate directory of the packaged service (see package
// service). Files that root created there would be unreadable for the service, so the certificate
// is then issued as the service user.

func nodeInviteCommand(env *cli.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "invite NAME",
		Short: "Create an invitation file with which a new node joins",
		Long: `Write NAME.invite to the current directory. The file contains the addresses of
the members, the CA certificate, and the certificate and private key of the new
node NAME. The --tls directory must contain the CA's private key, ca.key.

Copy the file to the new machine over a secure channel, and start the node
there:

  kvd --join NAME.invite --data DIR

If the node at --addr is a standalone node, run the command on its machine and
omit --tls, unless the node runs with --secure. After confirmation, the command
makes that node the first member of a new cluster and names it n1. If the node
listens on a loopback address, other machines cannot use the invitation file.
See docs/operations.md. For nodes that are installed from a package, see kvd setup.`,
		Example: "  kvd node invite n4 --host 10.0.0.4 --tls tls --addr 10.0.0.1:7400",
		Args:    cli.ExactArgs(1, "a name"),
	}
	env.AddClientFlags(cmd)
	var agreed bool
	cmd.Flags().BoolVar(&agreed, "yes", false,
		"convert a standalone node to a cluster without asking for confirmation")
	var hosts []string
	cmd.Flags().StringSliceVar(&hosts, "host", nil,
		"host names and IP addresses for the new node's certificate")

	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		for _, host := range hosts {
			if err := netquic.CheckHost(host); err != nil {
				return &cli.UsageError{Err: err}
			}
		}

		// Without --tls, the node must be standalone. Its conversion to a cluster provides the CA.
		if env.Client.TLS == "" {
			if args[0] == cli.FirstNode {
				return cli.Usagef(
					"the name %s is reserved for the existing node; choose another name",
					args[0])
			}
			err := netquic.CheckName(args[0])
			if err != nil {
				return &cli.UsageError{Err: err}
			}
			env.Client.TLS, err = env.ConvertToCluster(cmd.Context(), agreed)
			if err != nil {
				return err
			}
		}

		if err := checkTLS(env.Client.TLS); err != nil {
			return err
		}
		return invite(cmd.Context(), env, args[0], hosts, agreed)
	}
	return cmd
}

// invitationJSON is the JSON output of "kvd node invite".
type invitationJSON struct {
	File  string   `json:"file"`
	Name  string   `json:"name"`
	Addrs []string `json:"addrs"`
}

// belongsToService reports whether the command must switch to the user of the packaged service to
// issue the certificate of the named node. That is so if it runs as root, dir is the service's
// certificate directory or lies in its state directory, and the service user owns the keys.
func belongsToService(dir, name string) bool {
	abs, err := filepath.Abs(dir)
	node, _ := service.ReadNode(service.RuntimeDir) // the service may be stopped
	if err != nil || (abs != node.TLS && !strings.HasPrefix(abs, service.StateDir+"/")) {
		return false
	}
	uid, ok := ownerOf(service.StateDir + "/.") // the directory may be a symbolic link
	return ok && os.Geteuid() == 0 && ownsKeys(uid, abs, name)
}

// ownsKeys reports whether the user uid owns dir and, if they exist, the private keys of the CA and
// of the named node. If not, root must issue the certificate itself. That happens if the operator
// has reserved one of them for root, or if an earlier version has left a key that only root can
// read.
func ownsKeys(uid uint32, dir, name string) bool {
	for _, file := range []string{"", "ca.key", name + ".key"} {
		if owner, ok := ownerOf(filepath.Join(dir, file)); ok && owner != uid {
			return false
		}
	}
	return true
}

// ownerOf returns the owner of a file or of a symbolic link.
func ownerOf(path string) (uid uint32, ok bool) {
	info, err := os.Lstat(path)
	if err != nil {
		return 0, false
	}
	owner, _ := platform.Owner(info)
	return uint32(owner), true
}

// writeInvitation is like netquic.WriteInvitationFor. For the packaged service, the service user
// issues the certificate, and the invitation belongs to the user who ran sudo.
func writeInvitation(file, dir, name string, addrs, hosts []string) error {
	if !belongsToService(dir, name) {
		return netquic.WriteInvitationFor(file, dir, name, addrs, hosts)
	}

	// Root writes the real file, in a directory to which the service user may have no access.
	err := service.AsOwner(service.StateDir, func() error {
		_, err := setup.IssueInvitation(dir, name, addrs, hosts)
		return err
	})

	if err == nil {
		err = netquic.WriteInvitation(file, dir, name, addrs)
	}
	if err != nil {
		return err
	}
	uid, gid := service.Invoker()
	return os.Lchown(file, uid, gid)
}

// convertSecure converts the node at --addr to a cluster if it is standalone. It covers a node that
// runs with --secure, and therefore has a CA already.
func convertSecure(ctx context.Context, env *cli.Env, name string, agreed bool) error {
	n, err := env.Connect(ctx)
	if err != nil {
		return err
	}
	if err := n.Conn.Close(); err != nil || n.InCluster {
		return err
	}
	if name == cli.FirstNode {
		return cli.Usagef("the name %s is reserved for the existing node; choose another name",
			name)
	}
	_, err = env.ConvertToCluster(ctx, agreed)
	return err
}

// invite issues the certificate of a new node, converts the node at --addr to a cluster if
// necessary, and writes the invitation file.
func invite(ctx context.Context, env *cli.Env, name string, hosts []string,
	agreed bool) (err error) {
	// LoadCluster issues the certificate if it does not exist. That comes first, because the
	// command may need the certificate to connect.
	issue := func() error {
		_, err := netquic.LoadCluster(env.Client.TLS, name)
		return err
	}
	if belongsToService(env.Client.TLS, name) {
		err = service.AsOwner(service.StateDir, issue)
	} else {
		err = issue()
	}
	if bad, ok := errors.AsType[*netquic.NameError](err); ok {
		return &cli.UsageError{Err: bad}
	}
	if err != nil {
		return err
	}

	env.Client.Name = cmp.Or(env.Client.Name, name)
	if err := convertSecure(ctx, env, name, agreed); err != nil {
		return err
	}

	var addrs []string
	err = env.WithCluster(ctx, func(c *client.ClusterClient) error {
		m, err := c.Members(ctx, nil, false) // without a change, this is only a query
		for _, x := range m.Members {
			if x.State != "lost" { // not declared dead
				addrs = append(addrs, x.Addr)
			}
		}
		return err
	})
	if err != nil {
		return err
	}

	file := name + ".invite"
	if err := writeInvitation(file, env.Client.TLS, name, addrs, hosts); err != nil {
		return err
	}
	if env.Output == cli.OutputJSON {
		return env.PrintJSON(invitationJSON{file, name, addrs})
	}

	_, err = fmt.Fprintf(env.Stdout, `created %s, the invitation for %s.
The file contains the node's private key. Copy it to the new machine over a
secure channel, delete it here, and then run on the new machine:

  kvd --join %[1]s --data DIR

`, file, name)

	for _, addr := range addrs {
		if netquic.IsLoopback(addr) {
			fmt.Fprintf(env.Stderr, "warning: %s is a loopback address, so the invitation works "+
				"only on this machine. To add other machines, restart the node at that address "+
				"with --listen HOST:PORT and create the invitation again\n", addr)
			break
		}
	}
	return err
}
