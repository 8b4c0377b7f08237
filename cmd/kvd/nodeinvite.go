package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"github.com/spf13/cobra"

	"kvd/netquic"
	"kvd/replication"
)

func (p *program) nodeInviteCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "invite NAME",
		Short: "Write the file by which a node on another machine joins",
		Long: `Writes NAME.invite, with the certificates and the key that the node needs, and the
addresses of the cluster. It takes the directory with the authority's key, ca.key. Bring the file to
the machine of the node in a way that others cannot read, and run there:

  kvd --join NAME.invite --data DIR`,
		Args: exactly(1, "a name"),
	}
	p.addClientFlags(cmd)
	var agreed bool
	cmd.Flags().BoolVar(&agreed, "yes", false,
		"have a node by itself become the first of a cluster without a question")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if p.client.tls == "" {
			if args[0] == firstNode {
				return usagef("%s is the name of the node that is there: take another one", args[0])
			}
			err := netquic.CheckName(args[0])
			if err != nil {
				return &usageError{err: err}
			}
			if p.client.tls, err = p.found(cmd.Context(), agreed); err != nil {
				return err
			}
		}
		if err := checkTLS(p.client.tls); err != nil {
			return err
		}
		return p.invite(cmd.Context(), args[0])
	}
	return cmd
}

// invitationJSON is what -o json says of an invitation.
type invitationJSON struct {
	File  string   `json:"file"`
	Name  string   `json:"name"`
	Addrs []string `json:"addrs"`
}

func (p *program) invite(ctx context.Context, name string) error {
	_, err := netquic.LoadCluster(p.client.tls, name) // it makes the certificate
	if bad, ok := errors.AsType[*netquic.NameError](err); ok {
		return &usageError{err: bad}
	}
	if err != nil {
		return err
	}
	p.client.name = cmp.Or(p.client.name, name)
	var addrs []string
	err = p.needCluster(ctx, func(c *replication.ClusterClient) error {
		m, err := c.Members(ctx, nil, false)
		for _, x := range m.Members {
			if x.State != "lost" {
				addrs = append(addrs, x.Addr)
			}
		}
		return err
	})
	if err != nil {
		return err
	}
	file := name + ".invite"
	if err := netquic.WriteInvitation(file, p.client.tls, name, addrs); err != nil {
		return err
	}
	if p.output == outputJSON {
		return p.printJSON(invitationJSON{file, name, addrs})
	}
	_, err = fmt.Fprintf(p.stdout, `%s has what %s needs to join. Whoever has it can be %[2]s:
bring it there in private, and delete it here. Then run there:

  kvd --join %[1]s --data DIR

`, file, name)
	for _, addr := range addrs {
		if netquic.IsLoopback(addr) {
			fmt.Fprintf(p.stderr, "%s cannot be reached from other machines: the invitation is of "+
				"use on this one only; for others start that node with --listen HOST:PORT, and "+
				"invite again\n", addr)
			break
		}
	}
	return err
}
