package server

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"time"

	"kvd/netquic"
	"kvd/replication"
	"kvd/replication/ring"
)

// foundedFile is in the directory of an authority whose cluster was founded by a node alone. A
// second cluster of the same authority would take the clients of the first, and have none of its
// data.
const foundedFile = "founded"

// checkFounding refuses to make a cluster where the authority has one, or where its directory is
// something else. stored is the node that the data directory belongs to, "" if to none.
func (s *settings) checkFounding(stored string) error {
	if isAnyHost(s.Listen) && s.Advertise == "" {
		return configErrorf("listen %s: other nodes cannot connect to a wildcard address; set "+
			"this node's address with --advertise HOST:PORT", s.Listen)
	}
	mark := filepath.Join(s.TLS, foundedFile)
	text, err := os.ReadFile(mark)
	founder, addr, _ := strings.Cut(strings.TrimSpace(string(text)), " ")
	if founder == s.ID { // nobody else is there
		addr = "HOST:PORT"
	}
	switch {
	case err == nil && founder != stored:
		return &ConfigError{
			fmt.Errorf("cannot bootstrap a cluster: %s belongs to the cluster that %s "+
				"bootstrapped, and %s has no data of that cluster", s.TLS, founder, s.Dir),
			fmt.Sprintf("to join that cluster, run: kvd --join %s --id %s --tls %s --data %s; if "+
				"the cluster no longer exists, run: rm %s", addr, s.ID, s.TLS, s.Dir, mark)}
	case err != nil && !errors.Is(err, fs.ErrNotExist):
		return err
	}
	if _, err := s.isUnused(); err != nil {
		return err
	}
	return nil
}

// isUnused reports whether there is nothing in the directory of certificates. It fails if there is,
// and no authority.
func (s *settings) isUnused() (bool, error) {
	entries, err := os.ReadDir(s.TLS)
	if errors.Is(err, fs.ErrNotExist) || err == nil && len(entries) == 0 {
		return true, nil
	}
	if err != nil {
		return false, err
	}
	return false, s.checkAuthority()
}

// checkAuthority refuses a directory without the certificate of an authority.
func (s *settings) checkAuthority() error {
	_, err := os.Stat(filepath.Join(s.TLS, netquic.AuthorityCertFile))
	if !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	own := s.ownCertificates()
	if _, ownErr := os.Stat(filepath.Join(own, netquic.AuthorityCertFile)); ownErr == nil {
		return &ConfigError{err, "the certificates of this node are in " + own + "; omit --tls"}
	}
	return &ConfigError{err, tlsHint}
}

// markFounded keeps others from founding a second cluster. A directory that cannot be written to
// goes without.
func (c *clusterNode) markFounded() {
	text := fmt.Sprintf("%s %s\n", c.s.ID, c.addr)
	if err := os.WriteFile(filepath.Join(c.s.TLS, foundedFile), []byte(text), 0o644); err != nil {
		c.log.Info("cannot record the bootstrap in the certificate directory", "error", err)
	}
}

// lookAround is for a node that has no data and a list. It may have lost its disk, and the cluster
// have other members than the list by now: then it joins again. Who is no member does not become
// one by a list: it may have been removed.
func (c *clusterNode) lookAround(ctx context.Context) error {
	place, _, err := c.s.placement()
	if err != nil {
		return err
	}
	var others []string
	for _, m := range place.Members {
		if string(m.ID) != c.s.ID {
			others = append(others, m.Addr)
		}
	}
	if len(others) == 0 {
		return nil
	}
	cluster, err := c.client(others)
	if err != nil {
		return err
	}
	defer cluster.Close() // it was only asked
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	m, err := cluster.Members(ctx, nil, false)
	if err != nil {
		return nil // nobody is there yet, or they have only a list too
	}
	for _, x := range m.Members {
		if x.ID != ring.NodeID(c.s.ID) {
			continue
		}
		if m.Epoch > 1 {
			c.seeds = others
			c.isEmpty, err = replication.ClaimJoiner(c.db, x.ID)
		}
		return err
	}
	return &ConfigError{
		fmt.Errorf("%s is not a member of the cluster at %s", c.s.ID, strings.Join(others, ", ")),
		fmt.Sprintf("to join the cluster, run: kvd --join %s --tls %s --data %s", others[0],
			c.s.TLS, c.s.Dir)}
}
