package setup

import (
	"cmp"
	"context"
	"fmt"
	"net/netip"
	"strings"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/service"
	"kvd/netquic"
	"kvd/replication/client"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// This file implements "kvd setup init". A machine (machine.go) is the packaged service on this
// host. The command converts its standalone node to a cluster of one member, gives that an address
// that other machines can reach, and writes the invitations for further nodes and clients.

// initOptions are the arguments of "kvd setup init".
type initOptions struct {
	address  string
	zone     string
	hosts    []string  // further names for the node's certificate
	agreed   bool      // --yes: convert a node that has data without asking
	invitees []invitee // the nodes and clients that get a certificate
}

// initialize makes the service the first member of a cluster. The node is converted before it gets
// an external address, so it never serves other machines without requiring certificates.
func (m *machine) initialize(ctx context.Context, o initOptions) error {
	if err := m.checkInit(o); err != nil {
		return err
	}

	node, err := m.start(ctx, m.manager.Start)
	if err != nil {
		return err
	}
	if err := checkOutputs(o.invitees, node.TLS); err != nil {
		return err
	}

	client, err := m.connect(node) // a cli.Env with the settings to reach the node
	if err != nil {
		return err
	}

	var list wire.ClusterMembers
	if node.IsMember() {
		if list, err = members(ctx, client); err != nil {
			return err
		}
		if err := checkIssuer(node); err != nil {
			return err
		}
	}

	addr, settings, err := m.firstSettings(o, node, list)
	if err != nil {
		return err
	}

	zone, err := zoneChange(o.zone, cmp.Or(node.ID, cli.FirstNode), list)
	if err != nil {
		return err
	}

	// With insecure-any-client, moving the node from loopback to an external address would open it
	// to every client. If it already listens externally, the setting causes only a warning.
	if m.acceptsAnyClient() {
		if netquic.IsLoopback(cmp.Or(m.setting("listen"), node.Addr)) {
			return errAnyClient
		}
		fmt.Fprintln(m.env.Stderr, "warning: insecure-any-client is set, so clients need no "+
			"certificate; to require one, delete the setting afterwards and restart the service")
	}

	if !node.IsMember() {
		if node, err = m.convert(ctx, client, o.agreed); err != nil {
			return err
		}
	}

	err = m.expose(ctx, addr, settings)
	if err == nil && zone != nil {
		err = m.changeTopology(ctx, zone)
	}
	if err == nil {
		fmt.Fprintf(m.env.Stderr, "%s is a cluster member at %s.\n", node.ID, addr)
		err = m.invite(ctx, o.invitees)
	}
	if err != nil {
		return &cli.PartialError{Err: err}
	}
	return nil
}

// checkInit validates what does not depend on the running node.
func (m *machine) checkInit(o initOptions) error {
	for _, host := range o.hosts {
		if err := netquic.CheckHost(host); err != nil {
			return &cli.UsageError{Err: err}
		}
	}

	for _, x := range o.invitees {
		if x.name == cli.FirstNode {
			return refusef("name only the other nodes; --address sets the address of this one",
				"the name %s is reserved for the node on this machine", x.name)
		}
	}

	if m.setting("join") != "" {
		return refusef("to add nodes or clients, run kvd setup invite on the first machine",
			"this machine is configured to join the cluster at %s", m.setting("join"))
	}
	return m.check(nil) // the node must be able to start with its current settings
}

// firstSettings returns the address of the first member and the settings that must change for it.
// list is empty for a standalone node.
func (m *machine) firstSettings(o initOptions, node service.Node,
	list wire.ClusterMembers) (addr string, settings map[string]string, err error) {
	addr = findMember(list, node.ID).Addr
	settings = map[string]string{}
	// A member keeps its external address, unless --address is given. Otherwise choose one, by
	// default the local address that routes to the invited nodes.
	if o.address != "" || addr == "" || netquic.IsLoopback(addr) {
		var peers []string
		for _, x := range o.invitees {
			// This takes the first host of a node. A client has none.
			peers = append(peers, x.hosts[:min(1, len(x.hosts))]...)
		}

		flag := o.address
		if at, err := netip.ParseAddrPort(node.Addr); err == nil && flag == "" &&
			m.network.isLocal(at.Addr()) {
			flag = node.Addr // the operator has chosen it
		}

		// The first node has no invitation that names its own hosts, hence nil.
		chosen, err := m.network.choose(flag, nil, peers, m.port())
		if err != nil {
			return "", nil, err
		}

		if chosen.String() != addr {
			if len(list.Members) > 1 {
				return "", nil, refusef("see \"Moving a node\" in docs/operations.md",
					"%s is already a member of a cluster at %s", node.ID, addr)
			}
			if err := checkPort(chosen, node); err != nil {
				return "", nil, err
			}
			addr = chosen.String()
			settings = m.addressSettings(chosen)
			if !netquic.IsLoopback(cmp.Or(m.setting("listen"), node.Addr)) {
				settings["advertise"] = addr // listen alone replaces only a loopback address
			}
		}
	}

	if hosts := strings.Join(o.hosts, ","); hosts != "" && hosts != m.setting("tls-hosts") {
		settings["tls-hosts"] = hosts
	}
	return addr, settings, m.checkOverrides(settings)
}

// zoneChange returns the change that puts the first member in a zone, or nil if none is needed. The
// setting "zone" cannot do that, because it applies only when a node joins.
func zoneChange(zone, id string, list wire.ClusterMembers) (*ring.Change, error) {
	if zone == "" || zone == findMember(list, id).Zone {
		return nil, nil
	}
	if len(list.Members) > 1 { // data may move, so the operator should see the plan
		return nil, refusef("change its zone with kvd node set",
			"%s is already a member of a cluster with other nodes", id)
	}
	self := ring.Member{ID: ring.NodeID(id), Zone: zone, Weight: 1}
	if _, err := ring.NewPlacement(1, []ring.Member{self}, 1); err != nil { // validates the name
		return nil, &cli.UsageError{Err: err}
	}
	return &ring.Change{Do: ring.Set, Node: self.ID, Zone: &zone}, nil
}

// changeTopology applies a change through the running member.
func (m *machine) changeTopology(ctx context.Context, change *ring.Change) error {
	node, err := service.ReadNode(service.RuntimeDir)
	if err != nil {
		return err
	}
	env, err := m.connect(node)
	if err != nil {
		return err
	}
	return env.WithCluster(ctx, func(c *client.ClusterClient) error {
		_, err := c.Members(ctx, change, false) // false: apply the change, not only plan it
		return err
	})
}

// convert converts the standalone node that client connects to, and returns the member. It asks for
// confirmation only if the node has data.
func (m *machine) convert(ctx context.Context, client *cli.Env, agreed bool) (service.Node, error) {
	hasData, err := hasKeys(ctx, client)
	if err != nil {
		return service.Node{}, err
	}

	if hasData && !agreed {
		fmt.Fprintln(m.env.Stderr, "The node on this machine has data, which the cluster will "+
			"keep.\nIts clients will need a certificate and the node's new address, and the "+
			"default HTTP front end will be off.")
	}

	if _, err := client.ConvertToCluster(ctx, agreed || !hasData); err != nil {
		return service.Node{}, err
	}

	for {
		node, err := service.ReadNode(service.RuntimeDir)
		if err != nil || node.IsMember() {
			return node, err
		}
		if !cli.Sleep(ctx, pollInterval) {
			return node, ctx.Err()
		}
	}
}

// expose applies settings to the member, and waits until the cluster has recorded addr for it.
func (m *machine) expose(ctx context.Context, addr string, settings map[string]string) error {
	if err := m.manager.Enable(ctx); err != nil || len(settings) == 0 {
		return err
	}
	if err := m.check(settings); err != nil {
		return err
	}
	if err := service.UpdateConfig(service.ConfigFile, settings); err != nil {
		return err
	}

	node, err := m.start(ctx, m.manager.Restart)
	if err != nil {
		return err
	}

	client, err := m.connect(node)
	if err != nil {
		return err
	}

	ctx, cancel := context.WithTimeout(ctx, memberTimeout)
	defer cancel()

	for {
		if list, err := members(ctx, client); err == nil && findMember(list, node.ID).Addr == addr {
			return nil
		}
		if !cli.Sleep(ctx, pollInterval) {
			return &failure{"the cluster has not recorded the address " + addr,
				"find the cause with: " + m.manager.LogCommand() + "; then run this command again"}
		}
	}
}
