package server

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"kvd/lsm/shellword"
	"kvd/netquic"
)

// bootstrapMarker marks the directory of a CA whose cluster was bootstrapped by a single node. A
// second cluster under the same CA would be trusted by the clients of the first but have none of
// its data. The file contains the ID and the address of that node.
const bootstrapMarker = "founded"

// checkBootstrap rejects a bootstrap if the node has only a wildcard address, if the CA already has
// a cluster, or if the certificate directory holds other files. stored is the node that owns the
// data directory, or "" if there is none.
func (s *settings) checkBootstrap(stored string) error {
	if isAnyHost(s.Listen) && s.Advertise == "" {
		return configErrorf("listen %s: other nodes cannot connect to a wildcard address; set "+
			"this node's address with --advertise HOST:PORT", s.Listen)
	}

	mark := filepath.Join(s.TLSDir, bootstrapMarker)
	text, err := os.ReadFile(mark)
	firstNode, addr, _ := strings.Cut(strings.TrimSpace(string(text)), " ")
	if firstNode == s.ID { // the advice below must not tell the node to join its own address
		addr = "HOST:PORT"
	}

	switch {
	case err == nil && firstNode != stored:
		return &ConfigError{
			fmt.Errorf("cannot bootstrap a cluster: %s belongs to the cluster that %s "+
				"bootstrapped, and %s has no data of that cluster", s.TLSDir, firstNode, s.Dir),
			fmt.Sprintf("to join that cluster, run: kvd --join %s --id %s --tls %s --data %s; if "+
				"the cluster no longer exists, run: rm %s", shellword.Quote(addr), s.ID,
				shellword.Quote(s.TLSDir), shellword.Quote(s.Dir), shellword.Quote(mark))}
	case err != nil && !errors.Is(err, fs.ErrNotExist):
		return err
	}

	if _, err := s.isUnused(); err != nil {
		return err
	}
	return nil
}

// isUnused reports whether the certificate directory is missing or empty. It returns an error if
// the directory has files but no CA certificate.
func (s *settings) isUnused() (bool, error) {
	entries, err := os.ReadDir(s.TLSDir)
	if errors.Is(err, fs.ErrNotExist) || (err == nil && len(entries) == 0) {
		return true, nil
	}
	if err != nil {
		return false, err
	}
	return false, s.checkAuthority()
}

// checkAuthority returns an error if the certificate directory has no CA certificate.
func (s *settings) checkAuthority() error {
	_, err := os.Stat(netquic.AuthorityPath(s.TLSDir))
	if !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	own := s.ownCertificates()
	if _, ownErr := os.Stat(filepath.Join(own, netquic.AuthorityCertFile)); ownErr == nil {
		return &ConfigError{err, "the certificates of this node are in " + own + "; omit --tls"}
	}
	return &ConfigError{err, tlsHint}
}

// markBootstrapped writes bootstrapMarker to prevent a second bootstrap. A failure is only logged,
// because the directory may be read-only.
func (c *memberStartup) markBootstrapped() {
	text := fmt.Sprintf("%s %s\n", c.s.ID, c.addr)
	if err := os.WriteFile(filepath.Join(c.s.TLSDir, bootstrapMarker), []byte(text),
		0o644); err != nil {
		c.log.Info("cannot record the bootstrap in the certificate directory", "error", err)
	}
}
