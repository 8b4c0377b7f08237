package netquic

import (
	"crypto/ecdsa"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io/fs"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"
)

// Role is the role that a cluster certificate grants to its holder.
type Role string

const (
	RoleNode   Role = "node"
	RoleClient Role = "client"
)

// memberURI returns the URI that names a certificate's holder: kvd://node/NAME or
// kvd://client/NAME.
func memberURI(role Role, name string) *url.URL {
	return &url.URL{Scheme: "kvd", Host: string(role), Path: "/" + name}
}

// CertFault is the reason for rejecting a certificate.
type CertFault uint8

const (
	CertMissing        CertFault = iota // no certificate was presented
	CertOtherAuthority                  // not signed by this cluster's CA
	CertExpired                         // expired or not yet valid
	CertMalformed                       // does not name a node or a client
	CertWrongRole                       // a client certificate where a node's is required
	CertWrongName                       // not the node that was dialed
	CertUnknownName                     // names a node that is not a peer
	certFaultCount     = 7
)

var certFaultNames = [certFaultCount]string{"no certificate", "other authority", "expired",
	"malformed", "wrong role", "wrong name", "unknown name"}

func (f CertFault) String() string { return certFaultNames[f] }

// CertError means that this side rejected the certificate of the remote side.
type CertError struct {
	Fault  CertFault
	Detail string
}

func (e *CertError) Error() string { return "certificate refused: " + e.reason() }

func (e *CertError) reason() string {
	if e.Detail == "" {
		return e.Fault.String()
	}
	return e.Fault.String() + " (" + e.Detail + ")"
}

// ErrCertRefused means that the remote side rejected this side's certificate, or requires a
// certificate and received none.
var ErrCertRefused = errors.New("the remote side rejected the certificate presented to it, or " +
	"requires one")

// verify validates the certificate of the remote side and returns the role and name in it.
func (a *Authority) verify(cs tls.ConnectionState) (Role, string, error) {
	if len(cs.PeerCertificates) == 0 {
		return "", "", &CertError{Fault: CertMissing}
	}
	return a.check(cs.PeerCertificates[0], time.Now())
}

// check validates leaf at the time now and returns the role and name in it.
func (a *Authority) check(leaf *x509.Certificate, now time.Time) (Role, string, error) {
	if expiryOf(leaf).IsZero() {
		now = leaf.NotAfter
	}
	_, err := leaf.Verify(x509.VerifyOptions{
		Roots:       a.pool,
		CurrentTime: now,
		KeyUsages:   []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth},
	})
	if invalid, ok := errors.AsType[x509.CertificateInvalidError](err); ok &&
		invalid.Reason == x509.Expired && leaf.CheckSignatureFrom(a.cert) == nil {
		return "", "", &CertError{CertExpired, fmt.Sprintf("valid from %s to %s",
			leaf.NotBefore.Format(time.DateOnly), leaf.NotAfter.Format(time.DateOnly))}
	}
	if err != nil {
		return "", "", &CertError{CertOtherAuthority, err.Error()}
	}
	role, name, ok := memberOf(leaf)
	if !ok {
		return "", "", &CertError{Fault: CertMalformed}
	}
	return role, name, nil
}

// memberOf returns the role and name in a certificate, without validating its signature.
func memberOf(leaf *x509.Certificate) (Role, string, bool) {
	if leaf.IsCA || len(leaf.URIs) != 1 {
		return "", "", false
	}
	u := leaf.URIs[0]
	role, name := Role(u.Host), strings.TrimPrefix(u.Path, "/")
	if role != RoleNode && role != RoleClient || CheckName(name) != nil ||
		u.String() != memberURI(role, name).String() {
		return "", "", false
	}
	return role, name, true
}

// verifyNode checks that the remote side is a node of the cluster, and returns its name.
func (a *Authority) verifyNode(cs tls.ConnectionState) (string, error) {
	role, name, err := a.verify(cs)
	if err == nil && role != RoleNode {
		err = &CertError{CertWrongRole, fmt.Sprintf("%s %s", role, name)}
	}
	return name, err
}

// verifyNodeOf checks that the remote side is a node of the cluster with one of the given names. It
// reports any other node with fault.
func (a *Authority) verifyNodeOf(cs tls.ConnectionState, names []string, fault CertFault) error {
	name, err := a.verifyNode(cs)
	if err == nil && !slices.Contains(names, name) {
		err = &CertError{fault, name}
	}
	return err
}

// ClusterIdentity holds the credentials of a cluster member: its key, and a certificate with its
// name that the CA has signed.
type ClusterIdentity struct {
	Identity
	authority *Authority
	dir, name string
}

// ClientIdentity holds the credentials of a cluster's client. It is immutable.
type ClientIdentity struct {
	cert      tls.Certificate
	authority *Authority
}

// Name returns the name of the node.
func (id *ClusterIdentity) Name() string { return id.name }

// Authority returns the CA of the node's cluster.
func (id *ClusterIdentity) Authority() *Authority { return id.authority }

// ID returns the ID of the CA. See [Authority.ID].
func (id *ClusterIdentity) ID() uint64 { return id.authority.ID() }

// Expires returns the expiry time of the node's certificate.
func (id *ClusterIdentity) Expires() time.Time { return id.cert.Load().Leaf.NotAfter }

// Renew reloads the node's certificate and key. If they have changed, all later handshakes use
// them. Existing connections are not affected. If the files are unusable, for example because only
// one of them has been replaced so far, the identity stays unchanged.
func (id *ClusterIdentity) Renew() (changed bool, err error) {
	a, cert, err := loadMember(id.dir, id.name, RoleNode)
	if err != nil {
		return false, err
	}
	if a.ID() != id.ID() {
		return false, &IdentityError{filepath.Join(id.dir, AuthorityCertFile),
			"not the CA that the cluster is running with; changing the CA requires restarting " +
				"all nodes"}
	}
	if cert.Leaf.Equal(id.cert.Load().Leaf) {
		return false, nil
	}
	id.cert.Store(&cert)
	return true, nil
}

// Authority returns the CA of the client's cluster.
func (id *ClientIdentity) Authority() *Authority { return id.authority }

// HTTPS returns a TLS configuration for an HTTP server that uses the node's certificate. If
// clientCert is set, it authenticates clients by a certificate that the cluster's CA has signed.
func (id *ClusterIdentity) HTTPS(clientCert bool) *tls.Config {
	c := id.baseConfig("http/1.1")
	if clientCert {
		c.ClientAuth = tls.RequireAnyClientCert
		c.VerifyConnection = func(cs tls.ConnectionState) error {
			_, _, err := id.authority.verify(cs)
			return err
		}
	}
	return c
}

// LoadCluster reads the identity of the named node from a certificate directory. If the node has no
// certificate and the directory holds the CA's key, LoadCluster issues one.
func LoadCluster(dir, name string) (*ClusterIdentity, error) {
	if err := CheckName(name); err != nil {
		return nil, err
	}
	_, err := os.Stat(filepath.Join(dir, name+".pem"))
	if errors.Is(err, fs.ErrNotExist) {
		if _, err := os.Stat(filepath.Join(dir, authorityKeyFile)); err == nil {
			// Another process may issue the certificate concurrently.
			if err := IssueNode(dir, name); err != nil && !errors.Is(err, fs.ErrExist) {
				return nil, err
			}
		}
	}
	a, cert, err := loadMember(dir, name, RoleNode)
	if err != nil {
		return nil, err
	}
	key, ok := cert.PrivateKey.(*ecdsa.PrivateKey)
	if !ok {
		return nil, &IdentityError{filepath.Join(dir, name+".key"), "not an ECDSA key"}
	}
	// Derive the QUIC reset and token keys from the private key, which only this node has.
	secret, err := key.Bytes()
	if err != nil {
		return nil, fmt.Errorf("encode private key: %w", err)
	}
	id, err := newIdentity(secret, key, cert.Certificate[0])
	if err != nil {
		return nil, err
	}
	return &ClusterIdentity{Identity: *id, authority: a, dir: dir, name: name}, nil
}

// LoadClient reads the identity of the named client from a certificate directory. The name may also
// be that of a node, because node certificates are accepted wherever client certificates are.
func LoadClient(dir, name string) (*ClientIdentity, error) {
	if err := CheckName(name); err != nil {
		return nil, err
	}
	a, cert, err := loadMember(dir, name, RoleClient)
	if err != nil {
		return nil, err
	}
	return &ClientIdentity{cert: cert, authority: a}, nil
}

// loadMember reads the CA certificate and the key and certificate of the named member. The
// certificate must have the role want or RoleNode.
func loadMember(dir, name string, want Role) (*Authority, tls.Certificate, error) {
	var none tls.Certificate
	a, err := LoadAuthority(filepath.Join(dir, AuthorityCertFile))
	if err != nil {
		return nil, none, err
	}
	path := filepath.Join(dir, name+".pem")
	b, err := os.ReadFile(path)
	if err != nil {
		return nil, none, fmt.Errorf("read certificate: %w", err)
	}
	leaf, err := parseCert(path, b)
	if err != nil {
		return nil, none, err
	}
	keyPath := filepath.Join(dir, name+".key")
	key, err := readKey(keyPath)
	if err != nil {
		return nil, none, err
	}
	if !key.PublicKey.Equal(leaf.PublicKey) {
		return nil, none, &IdentityError{path, "the certificate does not match " + name + ".key"}
	}
	role, holder, err := a.check(leaf, time.Now())
	if fault, ok := errors.AsType[*CertError](err); ok {
		reason := fault.reason()
		if fault.Fault == CertExpired {
			reason += "; delete the certificate and issue it again (the key is kept)"
		}
		return nil, none, &IdentityError{path, reason}
	}
	if holder != name || role != want && role != RoleNode {
		return nil, none, &IdentityError{path, fmt.Sprintf(
			"the certificate was issued to %s %s, not to %s %s", role, holder, want, name)}
	}
	return a, tls.Certificate{Certificate: [][]byte{leaf.Raw}, PrivateKey: key, Leaf: leaf}, nil
}
