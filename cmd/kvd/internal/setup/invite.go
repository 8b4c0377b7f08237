package setup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/service"
	"kvd/netquic"
)

// invitee is a node or a client that gets a certificate.
type invitee struct {
	name  string
	role  netquic.Role
	hosts []string // of a node
}

// parseInvitees parses nodes in the form NAME=HOST,... and the names of clients.
func parseInvitees(nodes, clients []string) (all []invitee, err error) {
	for _, arg := range nodes {
		name, hosts, ok := strings.Cut(arg, "=")
		if !ok {
			return nil, cli.Usagef("%q: must be NAME=HOST, for example n2=10.0.0.2", arg)
		}
		all = append(all, invitee{name, netquic.RoleNode, strings.Split(hosts, ",")})
	}

	for _, name := range clients {
		all = append(all, invitee{name: name, role: netquic.RoleClient})
	}

	for i, x := range all {
		err := x.role.CheckName(x.name)
		for _, host := range x.hosts {
			err = cmp.Or(err, netquic.CheckHost(host))
		}
		if err != nil {
			return nil, &cli.UsageError{Err: err}
		}
		if slices.ContainsFunc(all[:i], func(y invitee) bool { return y.name == x.name }) {
			return nil, cli.Usagef("the name %s is given twice", x.name)
		}
	}

	return all, nil
}

// file returns the name of the file that x receives.
func (x invitee) file() string {
	if x.role == netquic.RoleNode {
		return x.name + ".invite"
	}
	return x.name + ".credentials"
}

// checkOutputs rejects an existing file that is not an earlier version of an invitee's file. dir
// has the certificates of the cluster, or is "" if there is no cluster yet.
func checkOutputs(invitees []invitee, dir string) error {
	for _, x := range invitees {
		_, err := os.Lstat(x.file())
		if errors.Is(err, fs.ErrNotExist) {
			continue
		}
		if err := x.checkEarlierFile(dir); err != nil {
			return refusef("move the file away, or run the command in another directory",
				"refusing to overwrite %s: %w", x.file(), err)
		}
	}
	return nil
}

// checkEarlierFile returns an error unless the CA in dir has issued the existing file of x. Any
// other file may have the only copy of a private key.
func (x invitee) checkEarlierFile(dir string) error {
	staging, err := os.MkdirTemp("", "kvd-setup")
	if err != nil {
		return err
	}
	defer os.RemoveAll(staging)

	if x.role == netquic.RoleNode {
		var old *netquic.Invitation
		if old, err = netquic.ReadInvitation(x.file()); err == nil {
			err = old.Unpack(staging)
		}
	} else {
		var old *credentials
		if old, err = readCredentials(x.file()); err == nil {
			err = old.unpack(staging)
		}
	}

	if err == nil && (dir == "" || !sameAuthority(staging, dir)) {
		return errors.New("it belongs to another cluster")
	}
	return err
}

// checkIssuer returns an error unless node is a member that can issue certificates.
func checkIssuer(node service.Node) error {
	if !node.IsMember() {
		return refusef("form a cluster with: sudo kvd setup init",
			"the node on this machine is standalone")
	}
	_, err := os.Stat(filepath.Join(node.TLS, "ca.key"))
	if errors.Is(err, fs.ErrNotExist) {
		return refusef("run kvd setup invite on the member that has ca.key; if the key was moved "+
			"or lost, see docs/security.md",
			"%s is a cluster member, but %s does not contain the private key "+
				"of the certificate authority", node.ID, node.TLS)
	}
	return err
}

// invitedJSON is the JSON output for one file.
type invitedJSON struct {
	File string `json:"file"`
	Name string `json:"name"`
	Role string `json:"role"`
}

// invite writes the files of invitees to the current directory.
func (m *machine) invite(ctx context.Context, invitees []invitee) error {
	node, err := service.ReadNode(service.RuntimeDir)
	if errors.Is(err, fs.ErrNotExist) {
		return refusef("see: systemctl status kvd", "the kvd service is stopped or still starting")
	}
	if err = cmp.Or(err, checkIssuer(node), checkOutputs(invitees, node.TLS)); err != nil {
		return err
	}

	client, err := m.connect(node)
	if err != nil {
		return err
	}

	list, err := members(ctx, client)
	if err != nil {
		return err
	}

	const forNodes, forClients = netquic.RoleNode, netquic.RoleClient
	addrs := map[netquic.Role][]string{}
	for _, x := range list.Members {
		if x.State != "lost" && !netquic.IsLoopback(x.Addr) {
			addrs[forNodes] = append(addrs[forNodes], x.Addr)
			addrs[forClients] = append(addrs[forClients], cmp.Or(x.ClientAddr, x.Addr))
		}
	}

	if len(addrs) == 0 {
		return refusef("give the node an external address with: sudo kvd setup init",
			"other machines cannot reach the cluster, because it has only loopback addresses")
	}

	for _, x := range invitees {
		if err := m.writeFile(x, node.TLS, addrs[x.role]); err != nil {
			return err
		}
	}

	if len(invitees) > 0 {
		fmt.Fprintln(m.env.Stderr, "The files contain private keys. Copy them over a secure "+
			"channel, and delete them after use.")
	}
	return nil
}

// writeFile writes the file of x. The service user issues the certificate in dir, and the user who
// ran sudo owns the file, so that scp can read it.
func (m *machine) writeFile(x invitee, dir string, addrs []string) error {
	var content []byte
	err := service.AsOwner(service.StateDir, func() (err error) {
		content, err = x.issue(dir, addrs)
		return err
	})
	if err != nil {
		return err
	}

	uid, gid := service.Invoker()
	if err := service.ReplaceFile(x.file(), content, 0o600, uid, gid); err != nil {
		return err
	}

	next := "kvd setup client " + x.file()
	if x.role == netquic.RoleNode {
		next = "sudo kvd setup join " + x.file()
	}
	return report(m.env, invitedJSON{x.file(), x.name, string(x.role)},
		fmt.Sprintf("created %s; on the machine of %s, run: %s\n", x.file(), x.name, next))
}

// issue returns the content of the file of x. It issues a certificate in dir unless x has one.
func (x invitee) issue(dir string, addrs []string) ([]byte, error) {
	_, issued, err := netquic.ListMembers(dir)
	if err != nil {
		return nil, err
	}

	i := slices.IndexFunc(issued, func(m netquic.Member) bool { return m.Name == x.name })
	if i >= 0 && issued[i].Err == nil && issued[i].Role != x.role {
		return nil, refusef("choose another name", "%s is the name of a %s", x.name, issued[i].Role)
	}

	if x.role == netquic.RoleClient {
		if i < 0 {
			if err := netquic.IssueClient(dir, x.name); err != nil {
				return nil, err
			}
		}
		return packCredentials(dir, x.name, addrs)
	}

	return IssueInvitation(dir, x.name, addrs, x.hosts)
}

// IssueInvitation is like netquic.WriteInvitationFor, but returns the content of the file.
func IssueInvitation(dir, name string, addrs, hosts []string) ([]byte, error) {
	drafts, err := os.MkdirTemp(dir, ".invite")
	if err != nil {
		return nil, err
	}
	defer os.RemoveAll(drafts)

	file := filepath.Join(drafts, "invitation")
	if err := netquic.WriteInvitationFor(file, dir, name, addrs, hosts); err != nil {
		return nil, err
	}
	return os.ReadFile(file)
}
