package setup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"time"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/service"
	"kvd/replication/client"
	"kvd/replication/wire"
)

// installedJSON is the JSON output of "kvd setup client".
type installedJSON struct {
	File  string   `json:"file"`
	Name  string   `json:"name"`
	Addrs []string `json:"addrs"`
}

// installClient makes the cluster in a credentials file the default of the current user. arg is the
// path of the file, or "-" for stdin. The default is recorded in the user's profile; see
// cli.ProfilePath.
func installClient(ctx context.Context, env *cli.Env, arg string, timeout time.Duration) error {
	profile, err := cli.ProfilePath()
	if err != nil {
		return err
	}

	staging, err := os.MkdirTemp("", "kvd-setup")
	if err != nil {
		return err
	}
	defer os.RemoveAll(staging)

	file, err := inputFile(env, arg, staging)
	if err != nil {
		return err
	}

	c, err := readCredentials(file)
	if err == nil {
		err = c.unpack(staging)
	}
	if err != nil {
		// The first argument of refusef is a hint for the user, and the message follows it.
		return refusef("create credentials with: sudo kvd setup invite --client NAME", "%w", err)
	}

	dir := filepath.Join(filepath.Dir(profile), "tls")
	if entries, _ := os.ReadDir(dir); len(entries) > 0 && !sameAuthority(staging, dir) {
		return refusef("to replace them, move that directory away and run the command again",
			"%s has the credentials of another cluster", dir)
	}
	if err := checkProfile(profile, staging); err != nil {
		return err
	}

	cluster := newClientEnv(env, timeout)
	cluster.Client.Addr = strings.Join(c.Addrs, ",")
	cluster.Client.TLS = staging
	cluster.Client.Name = c.Name

	addrs, err := discover(ctx, cluster)
	if err != nil {
		return err
	}
	if err := c.unpack(dir); err != nil {
		return err
	}

	settings := map[string]string{"addr": strings.Join(addrs, ","), "tls": dir, "cert": c.Name}
	err = service.UpdateConfig(profile, settings)
	if errors.Is(err, fs.ErrNotExist) {
		text, _ := service.WithSettings(profileHeader, settings) // the header is valid
		// The IDs -1 give the file the user and the group of this process.
		err = service.ReplaceFile(profile, []byte(text), 0o600, -1, -1)
	}
	if err != nil {
		return err
	}

	// Invoker is the user who ran sudo, or -1 without sudo.
	if uid, _ := service.Invoker(); uid > 0 {
		fmt.Fprintln(env.Stderr, "warning: the credentials are installed for root; to install "+
			"them for yourself, run the command without sudo")
	}
	return report(env, installedJSON{profile, c.Name, addrs}, fmt.Sprintf(
		"kvd commands now connect to %s as %s; see %s\n", settings["addr"], c.Name, profile))
}

// checkProfile rejects a profile whose token would be sent to a cluster that it is not meant for.
// dir has the certificates of the new default cluster.
func checkProfile(profile, dir string) error {
	if _, err := os.Stat(profile); errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	old, err := cli.ReadProfile(profile)
	if err != nil || old["token-file"] == "" {
		return err
	}
	if tls, err := cli.ExpandHome(old["tls"]); err == nil && tls != "" && sameAuthority(dir, tls) {
		return nil
	}
	return refusef("delete token-file from that file and run the command again",
		"%s has a token that may belong to another cluster", profile)
}

const profileHeader = "# The cluster that kvd commands use unless --addr, --tls or --pin is set.\n"

// discover returns the addresses of the members, and warns about those that do not respond. If none
// of them responds, it returns the addresses through which it has reached the cluster instead.
func discover(ctx context.Context, cluster *cli.Env) (addrs []string, err error) {
	list, err := members(ctx, cluster)
	if errors.Is(err, client.ErrUnauthenticated) {
		return nil, &failure{err.Error() + "; nothing was changed", "the cluster has no such " +
			"user; on a node, run: sudo kvd user add " + cluster.Client.Name + " --cert-only"}
	}
	if err != nil {
		return nil, unreachable(err, cluster.Client.Addr)
	}

	addrs = clientAddrs(list)
	errs := make([]error, len(addrs))
	var probes sync.WaitGroup
	for i, addr := range addrs {
		probes.Go(func() {
			conn, err := cluster.DialOne(ctx, addr)
			errs[i] = err
			if err == nil {
				_ = conn.Close()
			}
		})
	}

	probes.Wait()
	reached := 0
	for _, err := range errs {
		if err == nil {
			reached++
			continue
		}
		fmt.Fprintf(cluster.Stderr, "warning: %v; check that the node is running and that its "+
			"UDP port is open\n", err)
	}

	if reached == 0 { // for example, the members advertise addresses behind NAT
		return cluster.Client.Addrs(), ctx.Err()
	}
	return addrs, ctx.Err()
}

// clientAddrs returns the addresses for clients of the members that were not declared dead.
func clientAddrs(list wire.ClusterMembers) (addrs []string) {
	for _, x := range list.Members {
		if addr := cmp.Or(x.ClientAddr, x.Addr); addr != "" && x.State != "lost" {
			addrs = append(addrs, addr)
		}
	}
	return addrs
}
