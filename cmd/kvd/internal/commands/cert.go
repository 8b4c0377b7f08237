package commands

import (
	"cmp"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/display"
	"kvd/netquic"
)

// certCommand manages the certificates of a cluster's nodes and clients. Its subcommands work
// offline.
func certCommand(env *cli.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "cert",
		Short: "Create and list the TLS certificates of a cluster",
		Long: `Each cluster has its own certificate authority (CA), which signs the
certificates of its nodes and clients. Create the CA in a dedicated directory
with "kvd cert init". These commands need no running node.

A node needs three files: ca.pem, NAME.pem and NAME.key. A client needs the same
files, or only ca.pem if the cluster does not require client certificates. Keep
the CA's private key, ca.key, only on the machine that issues certificates.
Anyone who has ca.key can issue certificates for the cluster.

A node that bootstraps a cluster with --id creates the CA and its own
certificate automatically. A node started with --join creates its own
certificate if its --tls directory contains ca.key. The directory may instead
have the layout of a Kubernetes TLS Secret. See docs/reference/certificates.md.`,
		Example: "  kvd cert init --tls tls\n  kvd cert node n1 --tls tls\n" +
			"  kvd cert client app --tls tls",
	}
	cli.RequireSubcommand(cmd)
	cmd.AddCommand(certInitCommand(env), certIssueCommand(env, netquic.RoleNode),
		certIssueCommand(env, netquic.RoleClient), certListCommand(env))
	return cmd
}

func checkTLS(dir string) error {
	if dir == "" {
		return cli.Usagef(
			"--tls is required: the directory with the cluster's certificates and keys")
	}
	return nil
}

// memberJSON is the JSON form of a netquic.Member. Despite its name, that is any certificate in the
// directory: of the CA, a node or a client.
type memberJSON struct {
	Name    string    `json:"name"`
	Role    string    `json:"role"`
	Cluster string    `json:"cluster"`
	File    string    `json:"file"`
	Pin     string    `json:"pin"`
	Expires time.Time `json:"expires"`
	Key     bool      `json:"key"`
	Hosts   []string  `json:"hosts,omitempty"`
	Problem string    `json:"problem,omitempty"`
}

func makeMemberJSON(a *netquic.Authority, m netquic.Member) memberJSON {
	return memberJSON{m.Name, string(m.Role), clusterName(a), m.File, m.Pin.String(), m.Expires,
		m.HasKey, m.Hosts(), problem(m)}
}

// clusterName formats the ID of a CA for display.
func clusterName(a *netquic.Authority) string { return fmt.Sprintf("%016x", a.ID()) }

// problem returns the reason why a certificate is unusable, or "".
func problem(m netquic.Member) string {
	if m.Err == nil {
		return ""
	}
	s := strings.TrimPrefix(m.Err.Error(), m.File+": ")
	return strings.TrimPrefix(s, "certificate refused: ")
}

func certInitCommand(env *cli.Env) *cobra.Command {
	var dir string
	cmd := &cobra.Command{
		Use:   "init",
		Short: "Create the certificate authority (CA) of a new cluster",
		Long: `Write the CA certificate, ca.pem, and its private key, ca.key, to the --tls
directory. An existing CA is never overwritten.`,
		Args: cli.NoArgs,
	}

	cli.AddTLSFlag(cmd, &dir)
	cmd.RunE = func(*cobra.Command, []string) error {
		if err := checkTLS(dir); err != nil {
			return err
		}

		a, err := netquic.CreateAuthority(dir)
		if err != nil {
			return err
		}
		if env.Output == cli.OutputJSON {
			return showMember(env, dir, "ca")
		}

		_, err = fmt.Fprintf(env.Stdout, "created %s, the certificate of the new CA %s; "+
			"keep its private key, ca.key, on this machine\n",
			filepath.Join(dir, netquic.AuthorityCertFile), clusterName(a))
		return err
	}

	return cmd
}

const certHostsHelp = `HTTP, Redis and memcached clients check that the certificate is valid for the
host that they connect to. It is valid for the hosts in --host, and for NAME,
"kvd", localhost, 127.0.0.1 and ::1. Without --host, a node that has the CA's
key adds its own addresses when it starts.`

func certIssueCommand(env *cli.Env, role netquic.Role) *cobra.Command {
	var dir string
	var hosts []string
	issue := netquic.IssueClient
	cmd := &cobra.Command{
		Use:   string(role) + " NAME",
		Short: "Issue the certificate and private key of a " + string(role),
		Long: fmt.Sprintf(`Write NAME.pem and NAME.key for a %s to the --tls directory, which must
contain the CA's private key. NAME identifies the %[1]s. It consists of 1 to 64
letters, digits, ".", "_" or "-".

The certificate is valid for ten years. An existing certificate is never
overwritten. To renew a certificate, delete NAME.pem and run the command again.
The private key is reused, so the fingerprint of the %[1]s's public key (the PIN
column of "kvd cert ls") does not change.`, role),
		Args: cli.ExactArgs(1, "a name"),
	}
	cli.AddTLSFlag(cmd, &dir)
	if role == netquic.RoleNode {
		issue = func(dir, name string) error { return netquic.IssueNodeFor(dir, name, hosts) }
		cmd.Long += "\n\n" + certHostsHelp
		cmd.Example = "  kvd cert node n2 --host db2.example.com,10.0.0.2 --tls tls"
		cmd.Flags().StringSliceVar(&hosts, "host", nil,
			"DNS names and IP addresses at which clients reach the node, comma-separated")
	}

	cmd.RunE = func(_ *cobra.Command, args []string) error {
		if err := checkTLS(dir); err != nil {
			return err
		}
		for _, host := range hosts {
			if err := netquic.CheckHost(host); err != nil {
				return cli.Usagef("--host: %v", err)
			}
		}

		name := args[0]
		if err := issue(dir, name); err != nil {
			if bad, ok := errors.AsType[*netquic.NameError](err); ok {
				return &cli.UsageError{Err: bad}
			}
			return err
		}

		if env.Output == cli.OutputJSON {
			return showMember(env, dir, name)
		}
		_, err := fmt.Fprintf(env.Stdout, "created %s, the certificate of %s %s; install it "+
			"together with %s.key and %s\n", filepath.Join(dir, name+".pem"), role, name, name,
			filepath.Base(netquic.AuthorityPath(dir)))
		return err
	}
	return cmd
}

// showMember prints one certificate as JSON.
func showMember(env *cli.Env, dir, name string) error {
	a, list, err := netquic.ListMembers(dir)
	if err != nil {
		return err
	}
	i := slices.IndexFunc(list, func(m netquic.Member) bool { return m.Name == name })
	if i < 0 {
		return fmt.Errorf("%s was created but no longer exists", filepath.Join(dir, name+".pem"))
	}
	return env.PrintJSON(makeMemberJSON(a, list[i]))
}

func certListCommand(env *cli.Env) *cobra.Command {
	var dir string
	cmd := &cobra.Command{
		Use:   "ls",
		Short: "List the certificates in the --tls directory",
		Long: `List the CA certificate and all other certificates in the --tls directory. The
KEY column shows whether the private key is in the directory as well, and HOSTS
the DNS names and IP addresses for which a certificate is valid. If a certificate
is unusable, the PROBLEM column gives the reason and the exit code is 1.`,
		Args: cli.NoArgs,
	}

	cli.AddTLSFlag(cmd, &dir)
	cmd.RunE = func(*cobra.Command, []string) error {
		if err := checkTLS(dir); err != nil {
			return err
		}
		return listMembers(env, dir)
	}
	return cmd
}

func listMembers(env *cli.Env, dir string) error {
	a, list, err := netquic.ListMembers(dir)
	if err != nil {
		return err
	}

	bad := 0
	issued := 0
	t := env.NewTable("NAME", "ROLE", "EXPIRES", "KEY", "PIN", "HOSTS", "PROBLEM")
	for _, m := range list {
		key := "present"
		expires := m.Expires.Format(time.DateOnly)
		if !m.HasKey {
			key = "absent"
		}
		if m.NeverExpires() {
			expires = "never"
		}
		if m.Role != netquic.RoleAuthority {
			issued++
		}

		if m.Err != nil {
			bad++
		}

		role := string(m.Role)
		if role == "" {
			role = "?"
		}

		t.Add(makeMemberJSON(a, m), display.Printable([]byte(m.Name)), role, expires, key,
			m.Pin.String(), display.Escape(cmp.Or(strings.Join(m.Hosts(), ","), "-")),
			display.Escape(problem(m)))
	}

	if err := t.Flush(); err != nil {
		return err
	}

	fmt.Fprintf(env.Stderr, "cluster %s: %d certificates\n", clusterName(a), issued)
	if bad > 0 {
		return fmt.Errorf("%d of the certificates in %s cannot be used", bad, dir)
	}
	return nil
}
