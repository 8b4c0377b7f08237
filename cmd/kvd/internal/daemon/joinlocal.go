package daemon

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"time"

	"kvd/cmd/kvd/internal/bulk"
	"kvd/cmd/kvd/internal/cli"
	"kvd/netquic"
	"kvd/replication"
	"kvd/replication/cluster"
	"kvd/replication/ring"
	"kvd/replication/server"
)

// A joining node needs a certificate from the cluster's CA. To make a cluster on one machine easy
// to start, "kvd serve --join" works without --tls if the seed, which is the node at the --join
// address, is a local standalone node. The conversion of the seed to a cluster provides a CA, whose
// directory the joining node can read.

// joinsLocally reports whether --join lists only loopback addresses.
func (s *serveSettings) joinsLocally() bool {
	return !slices.ContainsFunc((&cli.ClientSettings{Addr: s.Join}).Addrs(),
		func(addr string) bool {
			return cli.CheckAddress("addr", addr) != nil || !netquic.IsLoopback(addr)
		})
}

// convertLocalSeed handles --join without --tls. If the seed is a standalone node on this machine,
// it converts that node to a cluster and takes the new node's certificates from its directory.
func convertLocalSeed(ctx context.Context, env *cli.Env, s *serveSettings) error {
	if err := CheckJoiner(s.Dir); err != nil {
		return err
	}

	env.Client.Addr = s.Join
	env.Client.Timeout = 3 * time.Second
	// The argument true skips the confirmation prompt.
	tls, err := env.ConvertToCluster(ctx, true)
	if err != nil {
		return err
	}

	if tls == "" {
		return &cli.UsageError{
			Err: fmt.Errorf("--tls is required, because the node at %s is a cluster member",
				s.Join),
			Hint: "set --tls to the cluster's certificate directory; for a converted standalone " +
				"node, that is tls in its data directory"}
	}
	return s.takeCertificates(tls, env.Client.Addrs())
}

// CheckJoiner returns an error if a node must not join a cluster with the data directory data,
// because it holds the key-value pairs or the users of a standalone node.
func CheckJoiner(data string) error {
	if err := server.CheckDataDir(data); err != nil {
		return err
	}

	db, err := bulk.OpenOffline(data, true) // true: read-only
	if errors.Is(err, fs.ErrNotExist) {
		return nil // there is no database; one that lacks files is reported as corrupt
	}
	if err != nil {
		return err
	}

	last, err := replication.PairsOf(db).Last() // nil if the database has no pair

	// ClaimJoiner normally claims the database for a joining node, but serves only as a check here.
	// It always fails on a read-only database, but returns an IdentityError only if it would refuse
	// the directory.
	_, claimErr := cluster.ClaimJoiner(db, cli.FirstNode)
	_, isRefused := errors.AsType[*ring.IdentityError](claimErr)
	if err = errors.Join(err, db.Close()); err == nil && (last != nil || isRefused) {
		err = &cli.UsageError{
			Err: fmt.Errorf("cannot join a cluster: %s contains the data of a standalone node",
				data),
			Hint: "join with another --data directory; copy the keys with kvd export and " +
				"kvd import"}
	}
	return err
}

// takeCertificates gives this node its certificates. It issues an invitation, which is a file with
// all that a new node needs, with the CA in the directory named by from. It then unpacks the
// invitation into the data directory. addrs are the addresses of the seed.
func (s *serveSettings) takeCertificates(from string, addrs []string) error {
	if s.ID == "" {
		name, err := netquic.IssueNextNode(from)
		if err != nil {
			return err
		}
		s.ID = name
	}

	s.TLSDir = filepath.Join(s.Dir, "tls")
	if err := os.MkdirAll(s.TLSDir, 0o700); err != nil {
		return err
	}

	drafts, err := os.MkdirTemp(s.TLSDir, ".invite")
	if err != nil {
		return err
	}
	defer os.RemoveAll(drafts) // the invitation contains the node's private key

	file := filepath.Join(drafts, "invitation")
	if err := netquic.WriteInvitation(file, from, s.ID, addrs); err != nil {
		return err
	}

	invitation, err := netquic.ReadInvitation(file)
	if err != nil {
		return err
	}
	return invitation.Unpack(s.TLSDir)
}
