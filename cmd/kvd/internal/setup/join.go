package setup

import (
	"cmp"
	"context"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/daemon"
	"kvd/cmd/kvd/internal/service"
	"kvd/cmd/kvd/internal/status"
	"kvd/lsm/smallfile"
	"kvd/netquic"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// memberTimeout limits the wait for a reachable cluster to record a member or its address.
const memberTimeout = time.Minute

// joinOptions are the arguments of "kvd setup join".
type joinOptions struct {
	file, address, zone string
	timeout             time.Duration
}

// joinedJSON is the JSON output of "kvd setup join".
type joinedJSON struct {
	Name    string `json:"name"`
	Addr    string `json:"addr"`
	Members int    `json:"members"`
}

// join makes the service, the kvd that the init system of this machine runs, a member of the
// cluster that issued an invitation. An invitation is a file with the name and the certificates of
// the new node, and the addresses of members. The command may be repeated after a failure.
func (m *machine) join(ctx context.Context, o joinOptions) error {
	staging, err := os.MkdirTemp("", "kvd-setup")
	if err != nil {
		return err
	}
	defer os.RemoveAll(staging)

	file, err := inputFile(m.env, o.file, staging)
	if err != nil {
		return err
	}

	invitation, err := netquic.ReadInvitation(file)
	if err != nil {
		return refusef("kvd setup init and kvd setup invite create invitations", "%w", err)
	}
	if err := invitation.Unpack(staging); err != nil {
		return err
	}

	node, err := service.ReadNode(service.RuntimeDir)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}

	// If an earlier run has configured the service with this invitation, the node may already have
	// data of the cluster, so the checks for an unused node do not apply.
	isRepeated := m.setting("id") == invitation.Name && m.setting("join") != "" &&
		sameAuthority(staging, m.setting("tls"))
	if !isRepeated {
		if err := m.checkUnused(ctx, node); err != nil {
			return err
		}
	}

	cluster := newClientEnv(m.env, o.timeout)
	cluster.Client.Addr = strings.Join(invitation.Addrs, ",")
	cluster.Client.TLS = staging
	cluster.Client.Name = invitation.Name

	list, err := members(ctx, cluster)
	if err != nil {
		return unreachable(err, cluster.Client.Addr)
	}

	// Only another member can confirm that it is connected to this node, so later requests avoid
	// the node's own address.
	others := slices.DeleteFunc(slices.Clone(invitation.Addrs), func(addr string) bool {
		return addr == findMember(list, invitation.Name).Addr
	})
	cluster.Client.Addr = cmp.Or(strings.Join(others, ","), cluster.Client.Addr)

	if !isRepeated || !node.IsMember() {
		settings, err := m.joinSettings(o, invitation, staging, list)
		if err != nil {
			return err
		}
		if err := m.configure(ctx, node, invitation, settings, isRepeated); err != nil {
			return err
		}
	}

	if err := m.awaitMember(ctx, cluster, invitation.Name); err != nil {
		return &cli.PartialError{Err: err}
	}
	return nil
}

// inputFile returns the path of the file that an argument names. For "-", it copies stdin to dir.
func inputFile(env *cli.Env, arg, dir string) (string, error) {
	if arg != "-" {
		return arg, nil
	}
	b, err := io.ReadAll(io.LimitReader(env.Stdin, maxFileBytes+1))
	if err != nil {
		return "", err
	}
	path := filepath.Join(dir, "stdin")
	return path, os.WriteFile(path, b, 0o600)
}

// sameAuthority reports whether two certificate directories belong to the same cluster.
func sameAuthority(a, b string) bool {
	first, firstErr := netquic.LoadAuthority(filepath.Join(a, netquic.AuthorityCertFile))
	second, secondErr := netquic.LoadAuthority(filepath.Join(b, netquic.AuthorityCertFile))
	return firstErr == nil && secondErr == nil && first.ID() == second.ID()
}

const dataHint = "to keep the data, make this machine the first member with kvd setup init, or " +
	"copy the data with kvd export and kvd import; to join without it, stop the service and move " +
	"its data directory away"

const memberHint = "see \"Starting over\" in docs/deployment.md"

// ownedHint is for the data of a member on a machine without its settings, as after a restore.
const ownedHint = "a restored member needs its old settings and certificates instead of an " +
	"invitation; see \"All machines are lost\" in docs/backup.md. To join without this data, " +
	"move the directory away"

// checkUnused rejects a service that has data or belongs to a cluster, without stopping it. node is
// the zero value if the service is not running.
func (m *machine) checkUnused(ctx context.Context, node service.Node) error {
	if node.IsMember() {
		return refusef(memberHint, "this machine is already the cluster member %s", node.ID)
	}

	for _, name := range []string{"id", "join", "cluster"} {
		if value := m.setting(name); value != "" {
			return refusef(memberHint,
				"this machine is already configured as a cluster member (%s = %q)", name, value)
		}
	}

	if m.acceptsAnyClient() {
		return errAnyClient
	}
	if !filepath.IsAbs(m.setting("data")) { // the service has another working directory
		return refusef("set data to an absolute path in "+service.ConfigFile,
			"cannot locate the data directory of the service")
	}
	if node.Addr == "" { // it is not running; configure checks its data directory
		return nil
	}

	client, err := m.connect(node)
	if err != nil {
		return err
	}

	hasData, err := hasKeys(ctx, client)
	if hasData {
		return refusef(dataHint, "cannot join a cluster: the standalone node on this machine has "+
			"data in %s", node.Data)
	}
	if err != nil {
		return err
	}

	isGuarded, err := hasUsers(ctx, client)
	if isGuarded {
		return refusef("a member has the users of its cluster; to discard those of this node, "+
			"stop the service and move "+node.Data+" away", "cannot join a cluster: the "+
			"standalone node on this machine has authentication enabled")
	}
	return err
}

// joinSettings returns the settings of the joining node. dir has its certificates, and list is the
// cluster before the node joins.
func (m *machine) joinSettings(o joinOptions, invitation *netquic.Invitation, dir string,
	list wire.ClusterMembers) (map[string]string, error) {
	own, err := certifiedAddresses(filepath.Join(dir, invitation.Name+".pem"))
	if err != nil {
		return nil, err
	}

	addr, err := m.network.choose(o.address, own, hostsOf(invitation.Addrs), m.port())
	if err != nil {
		return nil, err
	}
	if old := findMember(list, invitation.Name); old.Addr != addr.String() && old.Alive == "alive" {
		return nil, refusef("an invitation is for one node; create another with kvd setup invite",
			"%s is already running at %s", old.ID, old.Addr)
	}

	// The seeds, which become the setting "join", are the addresses in the invitation and those of
	// the current members, without the node's own.
	seeds := slices.Clone(invitation.Addrs)
	for _, x := range list.Members {
		if x.State != "lost" && !slices.Contains(seeds, x.Addr) {
			seeds = append(seeds, x.Addr)
		}
	}

	seeds = slices.DeleteFunc(seeds, func(seed string) bool { return seed == addr.String() })
	settings := m.addressSettings(addr)
	maps.Copy(settings, map[string]string{"id": invitation.Name, "tls": service.TLSDir,
		"join": strings.Join(seeds, ",")})
	if o.zone != "" {
		settings["zone"] = o.zone
	}
	if err := m.checkOverrides(settings); err != nil {
		return nil, err
	}
	if node, err := service.ReadNode(service.RuntimeDir); err == nil {
		return settings, checkPort(addr, node)
	}
	return settings, nil
}

// certifiedAddresses returns the IP addresses in a certificate.
func certifiedAddresses(path string) (hosts []string, err error) {
	b, err := smallfile.Read(path)
	if err != nil {
		return nil, err
	}

	block, _ := pem.Decode(b)
	if block == nil {
		return nil, fmt.Errorf("%s is not a certificate", path)
	}

	cert, err := x509.ParseCertificate(block.Bytes)
	if err != nil {
		return nil, err
	}

	for _, ip := range cert.IPAddresses {
		hosts = append(hosts, ip.String())
	}
	return hosts, nil
}

// configure stops the service, and installs the certificates and the settings. If it fails, the
// configuration is unchanged and a node that was running runs again. node is the zero value if the
// service was not running, and isRepeated means that an earlier run has configured it with the same
// invitation.
func (m *machine) configure(ctx context.Context, node service.Node, invitation *netquic.Invitation,
	settings map[string]string, isRepeated bool) (err error) {
	defer func() {
		if err != nil && node.Addr != "" {
			err = errors.Join(err, m.manager.Start(context.WithoutCancel(ctx)))
		}
	}()

	if err := m.manager.Stop(ctx); err != nil {
		return err
	}

	// After a failure, the certificate directory is removed only if this call has created it.
	_, statErr := os.Lstat(service.TLSDir)
	err = service.AsOwner(service.StateDir, func() error {
		if !isRepeated { // only now is it certain that no client writes to the node
			err := daemon.CheckJoiner(m.setting("data"))
			if _, isMember := errors.AsType[*ring.OwnedError](err); isMember {
				return refusef(ownedHint, "%w", err)
			}
			if err != nil {
				return refusef(dataHint, "%w", err)
			}
		}
		return invitation.Unpack(service.TLSDir)
	})

	if err == nil {
		err = m.check(settings)
	}

	if err != nil {
		if errors.Is(statErr, fs.ErrNotExist) {
			err = errors.Join(err, os.RemoveAll(service.TLSDir))
		}
		return err
	}
	return service.UpdateConfig(service.ConfigFile, settings)
}

// awaitMember starts the service, and waits until another member is connected to it. The new node
// may have dialed that connection, which therefore does not prove that its address is reachable.
func (m *machine) awaitMember(ctx context.Context, cluster *cli.Env, name string) error {
	if err := m.manager.Enable(ctx); err != nil {
		return err
	}

	ctx, cancel := context.WithTimeout(ctx, memberTimeout)
	defer cancel()

	node, err := m.start(ctx, m.manager.Start)
	if err != nil {
		return err
	}

	for !isConnected(ctx, cluster, name) {
		if !cli.Sleep(ctx, pollInterval) {
			return &failure{name + " is running, but it is not connected to the other members",
				"allow UDP to " + node.Addr + " in the firewalls of this machine and of the " +
					"network; the node then connects automatically"}
		}
	}

	list, err := members(ctx, cluster)
	if err != nil {
		return err
	}

	addr := findMember(list, name).Addr
	next := status.StandbyNotice(&list)
	if next == "" {
		next = "To follow the rebalancing, run: sudo kvd node watch"
	}

	return report(m.env, joinedJSON{name, addr, len(list.Members)},
		fmt.Sprintf("%s is a cluster member at %s.\n%s\nTo check that clients can reach it, run "+
			"kvd health on a client machine.\n", name, addr, next))
}

// isConnected reports whether a member of the cluster has a connection to the named node.
func isConnected(ctx context.Context, cluster *cli.Env, name string) bool {
	r, err := fetchRing(ctx, cluster)
	return err == nil && slices.ContainsFunc(r.Members, func(x wire.RingMember) bool {
		return string(x.ID) == name && x.Connected
	})
}

// fetchRing returns the ring of the first node in the addresses of env that responds.
func fetchRing(ctx context.Context, env *cli.Env) (wire.Ring, error) {
	n, err := env.Connect(ctx)
	if err != nil {
		return wire.Ring{}, err
	}
	r, err := n.Client().Ring(ctx)
	return r, errors.Join(err, n.Conn.Close())
}
