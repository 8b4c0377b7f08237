package server

import (
	"cmp"
	"errors"
	"io/fs"
	"os"
	"path/filepath"

	"kvd/lsm"
	"kvd/netquic"
	"kvd/replication/node"
)

// With Config.Secure, a standalone node has a CA and a node certificate like a member. The presence
// of certificates then no longer shows that a node is a member, so only its database can tell.
//
// The settings distinguish the two by where they name the certificate directory: in TLSDir for a
// member, and in secureDir for a secure standalone node. isImplied means that TLSDir is set
// although no flag asks for a cluster. ownCertificates is the default directory, inside the data
// directory.
//
// Every standalone node, secure or not, also has an identity in ownCertificates: a key and a
// certificate. Its pin is the hash of the public key, by which clients authenticate the node.

// standaloneName is the name in the certificate of a secure standalone node. When such a node is
// converted to the first member of a cluster (convert.go), the kvd command gives it the same name,
// so the certificate stays valid.
const standaloneName = "n1"

// applySecure completes the settings of a secure node for which none of ID, Join and Cluster is
// set:
//
//   - Without a CA, the node is standalone.
//   - With a CA but no database, it is standalone too, unless that CA has bootstrapped a cluster.
//   - Otherwise it could be standalone or a member. isImplied then stays set, and claimDatabase
//     (datadir.go) decides from the data.
func (s *settings) applySecure() {
	if !s.Secure || s.ID != "" || s.Join != "" || s.Cluster != "" {
		return
	}
	s.TLSDir = cmp.Or(s.TLSDir, s.ownCertificates())
	s.isImplied = true
	_, err := os.Stat(netquic.AuthorityPath(s.TLSDir))
	if errors.Is(err, fs.ErrNotExist) || (!hasDatabase(s.Dir) && !s.hasBootstrapped()) {
		s.becomeStandalone()
	}
}

// becomeStandalone makes s the settings of a standalone node, although it has certificates.
func (s *settings) becomeStandalone() {
	if s.Secure {
		s.secureDir = s.TLSDir
	}
	s.TLSDir = ""
	s.isImplied = false
	s.Listen = cmp.Or(s.Listen, DefaultListen)
}

// hasBootstrapped reports whether the CA may belong to a cluster, because its directory has the
// marker that a bootstrap leaves; see bootstrap.go. A node that has lost the data of that cluster
// must not serve its clients from an empty database.
func (s *settings) hasBootstrapped() bool {
	_, err := os.Stat(filepath.Join(s.TLSDir, bootstrapMarker))
	return !errors.Is(err, fs.ErrNotExist)
}

// isSecureStandalone reports whether db, which may be empty, is that of a standalone node that runs
// or has run with Config.Secure.
func (s *settings) isSecureStandalone(db *lsm.DB) bool {
	_, err := os.Stat(filepath.Join(s.ownCertificates(), netquic.CertFile))
	isOrWasSecure := s.Secure || err == nil
	return isOrWasSecure && !s.hasBootstrapped() && node.CheckUnowned(db) == nil
}

// checkSecure rejects settings that contradict Config.Secure.
func (s *settings) checkSecure() error {
	if s.Secure && s.InsecureAnyClient {
		return configErrorf("--secure and --insecure-any-client cannot be combined; omit one")
	}
	if s.secureDir == "" || s.hasOwnAuthority() {
		return nil
	}
	// Check the certificate directory as for a member: it must be unused, or have a CA certificate.
	asMember := *s
	asMember.TLSDir = s.secureDir
	_, err := asMember.isUnused()
	return err
}

// hasOwnAuthority reports whether a secure standalone node keeps its CA in the data directory.
func (s *settings) hasOwnAuthority() bool {
	return filepath.Clean(s.secureDir) == s.ownCertificates() && !netquic.IsProvided(s.secureDir)
}

// standaloneTransport returns the options for the port of the standalone node n, and gives n its
// key and certificates. It creates those that are missing.
func (s *settings) standaloneTransport(n *servedNode) (o netquic.Options, err error) {
	// A secure node uses the certificate from its CA instead of this identity. It still needs the
	// files of the identity, because they mark the directory as that of a standalone node.
	o.Identity, err = netquic.EnsureIdentity(s.ownCertificates())
	if err != nil {
		return o, err
	}

	n.pin = o.Identity.Pin()
	n.certify = s.certifyStandalone
	n.certificates, err = filepath.Abs(cmp.Or(s.secureDir, s.ownCertificates()))
	if err != nil || !s.Secure {
		return o, err
	}

	n.identity, err = n.certify(standaloneName)
	if err != nil {
		return o, err
	}

	s.coverHosts(n.identity, "")
	n.pin = n.identity.Pin()
	n.background = append(n.background, s.certificateWatcher(n.identity))
	return netquic.Options{Cluster: n.identity, Users: s.guard}, nil
}

// certifyStandalone returns the node certificate with the given name for a standalone node, and
// creates the CA if there is none. With a CA in the data directory, the node keeps its key and pin.
func (s *settings) certifyStandalone(name string) (*netquic.ClusterIdentity, error) {
	if s.secureDir == "" || s.hasOwnAuthority() {
		// BootstrapCluster creates the CA, and issues a certificate for the node's existing key.
		return netquic.BootstrapCluster(s.ownCertificates(), name)
	}
	if _, err := netquic.CreateAuthority(s.secureDir); err != nil && !errors.Is(err, fs.ErrExist) {
		return nil, err
	}
	return netquic.LoadNode(s.secureDir, s.ownCertificates(), name)
}
