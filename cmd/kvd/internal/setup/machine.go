package setup

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"net"
	"net/netip"
	"os"
	"strconv"
	"time"

	"github.com/spf13/cobra"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/daemon"
	"kvd/cmd/kvd/internal/platform"
	"kvd/cmd/kvd/internal/service"
	"kvd/netquic"
	"kvd/replication/client"
	"kvd/replication/wire"
)

const pollInterval = 100 * time.Millisecond

// machine is the packaged service on this machine, while a setup command has locked it.
type machine struct {
	env       *cli.Env
	manager   service.Manager
	network   network
	config    map[string]string // the settings in service.ConfigFile
	variables map[string]string // the variables in service.EnvironmentFile
}

// withMachine locks the service against other setup commands and calls fn. The lock is a file lock
// on the configuration directory.
//
// Its errors come from refusef (commands.go), whose first argument is the hint for the user.
func withMachine(env *cli.Env, cmd *cobra.Command, fn func(m *machine) error) (err error) {
	if err := platform.CheckServer(); err != nil {
		return err
	}
	if _, err := os.Stat(service.ConfigFile); errors.Is(err, fs.ErrNotExist) {
		return refusef("install the package, or start nodes yourself as docs/tutorial.md describes",
			"the kvd package is not installed: %s does not exist", service.ConfigFile)
	}
	if os.Geteuid() != 0 {
		return refusef("run the command with sudo", "only root can configure the kvd service")
	}

	m := &machine{env: env}
	m.manager, err = service.FindManager()
	if err != nil {
		return refusef("start nodes yourself as docs/tutorial.md describes", "%w", err)
	}

	lock, err := os.Open(service.ConfigDir)
	if err != nil {
		return err
	}
	defer lock.Close()

	if err := platform.Lock(lock); err != nil {
		return refusef("wait for it to finish", "another kvd setup command is running: %w", err)
	}

	env.ConfigFile = service.ConfigFile
	_, m.config, err = env.ReadConfig(cmd)
	if err != nil {
		return err
	}

	m.variables, err = service.ReadEnvironment(service.EnvironmentFile)
	if err != nil {
		return err
	}

	m.network, err = localNetwork()
	if err != nil {
		return err
	}
	return fn(m)
}

// setting returns the value of a setting of the service, or "" if it has the default.
func (m *machine) setting(name string) string {
	if value := m.variables[cli.EnvironmentName(name)]; value != "" {
		return value
	}
	return m.config[name]
}

// acceptsAnyClient reports whether the service is configured to require no client certificate.
func (m *machine) acceptsAnyClient() bool {
	isSet, _ := strconv.ParseBool(m.setting("insecure-any-client")) // m.check rejects other values
	return isSet
}

var errAnyClient = refusef("delete the setting from "+service.ConfigFile+" or "+
	service.EnvironmentFile+", and run the command again",
	"insecure-any-client is set, so this node would open the cluster to clients without a "+
		"certificate")

// port returns the configured port of the node.
func (m *machine) port() uint16 {
	_, text, _ := net.SplitHostPort(m.setting("listen"))
	if port, err := strconv.ParseUint(text, 10, 16); err == nil && port != 0 {
		return uint16(port)
	}
	return netip.MustParseAddrPort(cli.DefaultListen).Port()
}

// addressSettings returns the settings that make the node reachable at addr. A wildcard listen
// address is kept, because clients may use the other addresses of the machine.
func (m *machine) addressSettings(addr netip.AddrPort) map[string]string {
	host, _, err := net.SplitHostPort(m.setting("listen"))
	isWildcard := err == nil && (host == "" || net.ParseIP(host).IsUnspecified())
	if isWildcard && m.port() == addr.Port() {
		return map[string]string{"advertise": addr.String()}
	}
	settings := map[string]string{"listen": addr.String()}
	if m.setting("advertise") != "" {
		settings["advertise"] = addr.String()
	}
	return settings
}

// checkOverrides rejects settings that the environment file would override.
func (m *machine) checkOverrides(settings map[string]string) error {
	for name, value := range settings {
		variable := cli.EnvironmentName(name)
		if old := m.variables[variable]; old != "" && old != value {
			return refusef("remove the variable from that file", "cannot set %s, because %s in %s "+
				"takes precedence", name, variable, service.EnvironmentFile)
		}
	}
	return nil
}

// check returns an error if the node would not start with the changed settings.
func (m *machine) check(settings map[string]string) error {
	values := maps.Clone(m.config)
	maps.Copy(values, settings)
	if err := daemon.CheckService(values); err != nil {
		return cli.InvalidConfig(service.ConfigFile, err)
	}
	return nil
}

// checkPort returns an error if another program has the UDP port of addr. node is the running
// service, or the zero value.
func checkPort(addr netip.AddrPort, node service.Node) error {
	if own, err := netip.ParseAddrPort(node.Addr); err == nil && own.Port() == addr.Port() {
		return nil // the service has the port, possibly on all addresses
	}
	probe, err := net.ListenUDP("udp", net.UDPAddrFromAddrPort(addr))
	if err != nil {
		return refusef("stop the program that uses the port, or set --address IP:PORT", "%w", err)
	}
	return probe.Close()
}

// start starts or restarts the service with control, and waits until the node serves requests.
func (m *machine) start(ctx context.Context,
	control func(context.Context) error) (service.Node, error) {
	slow := time.AfterFunc(defaultTimeout, func() {
		fmt.Fprintf(m.env.Stderr, "waiting for the kvd service to start; its log is shown by: %s\n",
			m.manager.LogCommand())
	})
	defer slow.Stop()

	err := control(ctx)
	// The node publishes its address when it serves requests. OpenRC returns before that, so the
	// address is polled.
	for err == nil {
		node, readErr := service.ReadNode(service.RuntimeDir)
		if !errors.Is(readErr, fs.ErrNotExist) {
			return node, readErr
		}
		if m.manager.WaitsForNode() {
			return node, &failure{"the running kvd service has not published its address",
				"restart it; if you have replaced its unit file, add RuntimeDirectory=kvd"}
		}
		if !cli.Sleep(ctx, pollInterval) {
			err = ctx.Err()
		}
	}

	return service.Node{}, &failure{"the kvd service has not started: " + err.Error(),
		"find the cause with: " + m.manager.LogCommand() + "; then run this command again"}
}

// connect returns an environment whose client is an administrator of the running service.
func (m *machine) connect(node service.Node) (*cli.Env, error) {
	env := newClientEnv(m.env, defaultTimeout)
	return env, env.UseNode(node, service.RuntimeDir)
}

// newClientEnv returns an environment with the streams of env and none of the user's credentials.
func newClientEnv(env *cli.Env, timeout time.Duration) *cli.Env {
	e := cli.NewEnv(env.Stdout, env.Stderr)
	e.Stdin = env.Stdin
	e.Client = cli.ClientSettings{Timeout: timeout, IgnoresToken: true}
	return e
}

// members returns the members of the cluster that env connects to.
func members(ctx context.Context, env *cli.Env) (list wire.ClusterMembers, err error) {
	err = env.WithCluster(ctx, func(c *client.ClusterClient) error {
		list, err = c.Members(ctx, nil, false) // without a change, it only lists them
		return err
	})
	return list, err
}

// findMember returns the member with the given ID, or the zero value.
func findMember(list wire.ClusterMembers, id string) wire.MemberState {
	for _, x := range list.Members {
		if string(x.ID) == id {
			return x
		}
	}
	return wire.MemberState{}
}

// hasKeys reports whether the standalone node that env connects to stores any key.
func hasKeys(ctx context.Context, env *cli.Env) (found bool, err error) {
	err = env.WithClient(ctx, func(c *client.Client) error {
		return c.Scan(ctx, nil, nil, 1, func(_, _ []byte) error {
			found = true
			return nil
		})
	})
	return found, err
}

// hasUsers reports whether the standalone node that env connects to has authentication enabled.
func hasUsers(ctx context.Context, env *cli.Env) (enabled bool, err error) {
	err = env.WithClient(ctx, func(c *client.Client) error {
		r, err := c.Users().WhoAmI(ctx)
		enabled = err == nil && r.Enabled
		return err
	})
	return enabled, err
}

// unreachable explains a failure to connect to a cluster before anything was changed.
func unreachable(err error, addrs string) error {
	hint := "check that the node is running on that machine with: sudo kvd health"
	switch {
	case errors.Is(err, context.DeadlineExceeded), errors.Is(err, netquic.ErrTimeout):
		hint = "kvd uses UDP, not TCP; allow UDP to " + addrs + " in the firewalls of both " +
			"machines and of the network, and run the command again"
	case !errors.Is(err, netquic.ErrRefused):
		return err
	}
	return &failure{err.Error() + "; nothing was changed", hint}
}
