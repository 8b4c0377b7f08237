package status

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	"kvd/cmd/kvd/internal/cli"
	"kvd/replication/ring"
)

// Exposure describes how the listeners of a node are protected. Only administrators receive it.
type Exposure struct {
	AuthEnabled bool       `json:"auth_enabled"`
	Listeners   []Listener `json:"listeners"`
	// LacksUsers says that the node refuses all users, because it lacks the current list of users.
	LacksUsers bool `json:"lacks_users,omitempty"`
	// ExposesCredentials says that the node has object store credentials but no --backup-allow.
	ExposesCredentials bool `json:"exposes_credentials,omitempty"`
}

// Listener is one port of a node.
type Listener struct {
	Flag      string `json:"flag"` // the name of the flag that sets its address
	Addr      string `json:"address"`
	Network   bool   `json:"network"` // the address is not a loopback address
	Encrypted bool   `json:"encrypted"`
	// Admits says which clients the listener serves while authentication is disabled.
	Admits     Admission `json:"admits_without_auth"`
	SecretFlag string    `json:"secret_flag,omitempty"` // the flag of its shared secret, if set
}

// AdminFlag is the Flag of the admin listener, which serves no data requests.
const AdminFlag = "admin"

// Admission names the clients that a listener serves while authentication is disabled.
type Admission string

const (
	AnyClient      Admission = "any"
	SharedSecret   Admission = "shared-secret"
	AnyCertificate Admission = "certificate" // any certificate that the CA has signed
	// OnlyOperator admits no ordinary client. The operator is a caller with the node's own
	// credentials: its operator token, or the certificate of a node.
	OnlyOperator Admission = "operator"
	// LocalClients is for an admin listener that serves only probes and metrics to other machines.
	LocalClients Admission = "local"
)

// Clients describes the clients that l serves while authentication is disabled.
func (l Listener) Clients() string {
	switch {
	case l.Admits == SharedSecret:
		return "clients with the secret of --" + l.SecretFlag
	case l.Admits == AnyCertificate:
		return "any client with a certificate"
	case l.Admits == OnlyOperator:
		return "no clients until authentication is enabled"
	case l.Admits == LocalClients && l.Network:
		return "any local client; other machines get only probes and metrics"
	case l.Network:
		return "any client"
	}
	return "any local client"
}

// Notice is a weakness in the configuration or the hardware. Unlike an Issue, it does not affect
// the health of a node, because the operator may have accepted it.
type Notice struct {
	Nodes []string `json:"nodes,omitempty"` // empty for a standalone node or a whole cluster
	What  string   `json:"what"`
	Do    string   `json:"do"`
}

func (n Notice) String() string {
	if len(n.Nodes) == 0 {
		return n.What + "; " + n.Do
	}
	return fmt.Sprintf("on %s, %s; %s", strings.Join(n.Nodes, ", "), n.What, n.Do)
}

const enableAuth = "add users with kvd user add, then run kvd auth enable"

// Notices returns the weaknesses of e, which is nil if the node did not report it. They name flags
// and not addresses, so that members with the same configuration have the same notices.
func (e *Exposure) Notices() (all []Notice) {
	if e == nil {
		return nil
	}

	add := func(do, format string, args ...any) {
		all = append(all, Notice{What: fmt.Sprintf(format, args...), Do: do})
	}
	// The flags of the listeners, by property: open ones need no credentials, protected ones do,
	// network ones are reachable from other machines, and plain ones send secrets unencrypted.
	// secrets has the flags that set shared secrets.
	var open, protected, network, plain, secrets []string
	withoutSecrets := "remove the shared secrets from the configuration"
	for _, l := range e.Listeners {
		flag := "--" + l.Flag
		switch {
		case l.Flag == AdminFlag: // it serves no data
		case l.Admits == AnyClient:
			open = append(open, flag)
		default:
			protected = append(protected, flag)
		}

		if l.Network {
			network = append(network, flag+" ("+l.Clients()+")")
		}
		carriesSecrets := e.AuthEnabled || l.Admits == SharedSecret
		if l.Network && !l.Encrypted && carriesSecrets {
			plain = append(plain, flag)
		}

		if l.SecretFlag != "" {
			secrets = append(secrets, "--"+l.SecretFlag)
			// Such a listener keeps the node from starting unless it has a secret or --secure.
			if l.Network && !l.Encrypted {
				withoutSecrets = "replace the shared secrets with --secure"
			}
		}
	}

	if !e.AuthEnabled && len(open) > 0 && len(protected) > 0 {
		add(enableAuth, "clients need credentials on %s, but can read and write the same data "+
			"without any on %s", list(protected), list(open))
	}
	if !e.AuthEnabled && len(network) > 0 {
		add(enableAuth, "authentication is disabled, although other machines can reach %s",
			list(network))
	}
	if !e.AuthEnabled && e.ExposesCredentials {
		add("set --backup-allow, or "+enableAuth, "any client can make the node use its object "+
			"store credentials to send its data to any endpoint")
	}

	if e.AuthEnabled && len(secrets) > 0 {
		add("give each client the token of a user, and "+withoutSecrets,
			"the node ignores %s, because authentication is enabled", list(secrets))
	}
	if len(plain) > 0 {
		add("start the node with --secure, or listen on a loopback address behind a TLS proxy",
			"tokens and passwords cross the network unencrypted on %s", list(plain))
	}
	return all
}

// list formats at least one word as "a, b and c".
func list(words []string) string {
	last := len(words) - 1
	if last == 0 {
		return words[0]
	}
	return strings.Join(words[:last], ", ") + " and " + words[last]
}

// Exposures has the Exposure of each node, or nil for a node that did not report it. The ID of a
// standalone node is empty.
type Exposures map[ring.NodeID]*Exposure

// FetchExposures queries the node of n and, in a cluster, all other members.
func FetchExposures(ctx context.Context, env *cli.Env, n *cli.Connection) (Exposures, error) {
	if !n.InCluster {
		s, err := Fetch(ctx, n.Client())
		return Exposures{"": s.Exposure}, err
	}
	r, err := n.Client().Ring(ctx)
	if err != nil {
		return nil, err
	}
	ctx, cancel := cli.HalfDeadline(ctx)
	defer cancel()
	v := &Cluster{Ring: &r}
	CloseConnections(QueryNodes(ctx, env, v, n), n)
	return v.exposures(), nil
}

func (v *Cluster) exposures() Exposures {
	all := Exposures{}
	for _, m := range v.Ring.Members {
		all[m.ID] = nil
		if s := v.Nodes[m.ID]; s != nil {
			all[m.ID] = s.Exposure
		}
	}
	return all
}

// IDs returns the IDs of the nodes in order.
func (x Exposures) IDs() []ring.NodeID { return slices.Sorted(maps.Keys(x)) }

// Notices returns the notices of all nodes. Equal notices of several members are merged.
func (x Exposures) Notices() (all []Notice) {
	for _, id := range x.IDs() {
		for _, n := range x[id].Notices() {
			i := slices.IndexFunc(all, func(o Notice) bool { return o.What == n.What })
			if i < 0 {
				i = len(all)
				all = append(all, n)
			}
			if id != "" {
				all[i].Nodes = append(all[i].Nodes, string(id))
			}
		}
	}
	return all
}
