package netquic

import (
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net/url"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"kvd/netquic/internal/pki"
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
	return a.check(cs.PeerCertificates, time.Now())
}

// check validates a leaf and its intermediates at the time now, and returns the role and name in
// the leaf.
func (a *Authority) check(chain []*x509.Certificate, now time.Time) (Role, string, error) {
	leaf := chain[0]
	// A certificate that kvd issued on a machine with a wrong clock has an expiry time in the
	// distant past, and was never valid at the real time. It is treated as one that never expires,
	// by verifying the chain as of its last valid moment. The CA's signature covers the dates and
	// is still checked, so the holder of an ordinary expired certificate cannot claim this
	// exception.
	if hasWrongExpiry(leaf) {
		now = leaf.NotAfter
	}

	role, name, ok := memberOf(leaf)

	// The chain of a node must also allow server authentication. Otherwise a CA that is limited to
	// client certificates could issue one that acts as a node.
	_, err := a.bundle.Load().Verify(chain, now, role == RoleNode)
	if expired, ok := errors.AsType[*pki.ExpiredError](err); ok {
		return "", "", &CertError{CertExpired, expired.Error()}
	}
	if invalid, ok := errors.AsType[x509.CertificateInvalidError](err); ok &&
		invalid.Reason == x509.IncompatibleUsage {
		return "", "", &CertError{CertMalformed, "its extended key usage and that of its issuers " +
			"must allow client authentication, and for a node also server authentication"}
	}
	if err != nil {
		return "", "", &CertError{CertOtherAuthority, err.Error()}
	}

	if !ok {
		return "", "", &CertError{CertMalformed, "it must not be a CA, and needs exactly one " +
			"URI SAN of the form kvd://node/NAME or kvd://client/NAME"}
	}
	return role, name, nil
}

// memberOf returns the role and name in a certificate, without validating its signature. Only the
// URI with the scheme "kvd" counts, so a certificate that the CA has issued for another purpose has
// no role. The name of a node may be a pattern; see isShared.
func memberOf(leaf *x509.Certificate) (Role, string, bool) {
	uris := slices.DeleteFunc(slices.Clone(leaf.URIs), func(u *url.URL) bool {
		return u.Scheme != "kvd"
	})
	if leaf.IsCA || len(uris) != 1 {
		return "", "", false
	}

	u := *uris[0]
	u.RawPath = "" // "*" may be escaped or not
	role := Role(u.Host)
	name := strings.TrimPrefix(u.Path, "/")

	// A pattern is valid if a name that matches it is valid.
	example := name
	if role == RoleNode && isShared(name) {
		example = strings.TrimSuffix(name, "*") + "0"
	}

	isKnownRole := role == RoleNode || role == RoleClient
	if !isKnownRole || role.CheckName(example) != nil {
		return "", "", false
	}
	if u.String() != memberURI(role, name).String() { // it has further parts, such as a query
		return "", "", false
	}
	return role, name, true
}

// isShared reports whether the name in a node certificate is a pattern, PREFIX*. All nodes whose
// names begin with PREFIX can share such a certificate.
func isShared(holder string) bool { return strings.HasSuffix(holder, "*") }

// isHolder reports whether the name in a certificate is name, or a pattern that matches it.
func isHolder(holder, name string) bool {
	prefix, isPattern := strings.CutSuffix(holder, "*")
	return holder == name || (isPattern && strings.HasPrefix(name, prefix))
}

// HolderOf returns the role and the name in the certificate that the remote side has presented, or
// empty strings if there is none. cs must belong to a completed handshake with a configuration of
// this package, which has verified the certificate. The name in a certificate that several nodes
// share is a pattern such as "kvd-*".
func HolderOf(cs tls.ConnectionState) (Role, string) {
	if len(cs.PeerCertificates) == 0 {
		return "", ""
	}
	role, name, _ := memberOf(cs.PeerCertificates[0])
	return role, name
}

// verifyNode checks that the remote side is a node of the cluster, and returns its name.
func (a *Authority) verifyNode(cs tls.ConnectionState) (string, error) {
	role, name, err := a.verify(cs)
	if err == nil && role != RoleNode {
		err = &CertError{CertWrongRole, fmt.Sprintf("%s %s", role, name)}
	}
	return name, err
}

// verifyDialed checks that the remote side has a certificate of the named node.
func (a *Authority) verifyDialed(cs tls.ConnectionState, name string) error {
	holder, err := a.verifyNode(cs)
	if err == nil && !isHolder(holder, name) {
		err = &CertError{CertWrongName, holder}
	}
	return err
}

// verifyCaller checks that the dialer of an incoming connection is a node with one of the given
// names.
func (a *Authority) verifyCaller(cs tls.ConnectionState, names []string) error {
	holder, err := a.verifyNode(cs)
	if err != nil {
		return err
	}
	name := callerName(cs)
	switch {
	case name == "":
		return &CertError{CertWrongName, "the caller has not stated a name that matches " + holder}
	case !slices.Contains(names, name):
		return &CertError{CertUnknownName, name}
	}
	return nil
}

// ClusterIdentity holds the credentials of a cluster member: its key, and a certificate with its
// name that the CA has signed.
type ClusterIdentity struct {
	Identity
	authority *Authority
	dir, name string
	// issuer is usually "". If the CA is in a directory that the node must not write to, issuer is
	// that directory, and the node issues its certificate from there into dir; see LoadNode.
	issuer string

	renewing      *sync.Mutex                // serializes reloads
	issuersExpire *atomic.Pointer[time.Time] // when the CA certificates of the chain expire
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

// Dir returns the certificate directory that holds the node's certificate and key.
func (id *ClusterIdentity) Dir() string { return id.dir }

// Expires returns the expiry time of the node's certificate, or of a CA certificate that it depends
// on if that is earlier.
func (id *ClusterIdentity) Expires() time.Time {
	own := id.cert.Load().Leaf.NotAfter
	issuers := *id.issuersExpire.Load()
	if issuers.Before(own) {
		return issuers
	}
	return own
}

// expiry is like Expires, but returns zero if the certificate never expires. That is the case if it
// was issued while the clock was wrong; see certificateExpiry and hasWrongExpiry.
func (id *ClusterIdentity) expiry() time.Time {
	leaf := id.cert.Load().Leaf
	if end := id.Expires(); end.Before(leaf.NotAfter) {
		return end
	}
	return expiryOf(leaf)
}

// isShared reports whether other nodes may have the same certificate.
func (id *ClusterIdentity) isShared() bool {
	_, holder, _ := memberOf(id.cert.Load().Leaf)
	return isShared(holder)
}

// Renew reloads the node's certificate and key, and the CA certificates. If they have changed, all
// later handshakes use them. Existing connections are not affected. If the files are unusable, for
// example because only one of them has been replaced so far, the identity stays unchanged. The
// same applies if the new CA certificates include none of the current CAs, because the other nodes
// would then reject this node.
func (id *ClusterIdentity) Renew() (changed bool, err error) {
	id.renewing.Lock()
	defer id.renewing.Unlock()

	if id.issuer != "" {
		if err := issueOwn(id.issuer, id.dir, id.name, id.authority); err != nil {
			return false, err
		}
	}

	m, err := loadMember(id.dir, id.name, RoleNode)
	if err != nil {
		return false, err
	}
	if err := checkSuccessor(id.authority, m.authority, id.dir); err != nil {
		return false, err
	}

	bundle := m.authority.bundle.Load()
	if bundle.Equal(id.authority.bundle.Load()) &&
		slices.EqualFunc(m.cert.Certificate, id.cert.Load().Certificate, slices.Equal) {
		return false, nil
	}

	id.authority.bundle.Store(bundle)
	id.issuersExpire.Store(&m.issuersExpire)
	id.cert.Store(&m.cert)
	return true, nil
}

// checkSuccessor returns an error unless next, the CAs in dir, includes one of the current CAs.
func checkSuccessor(current, next *Authority, dir string) error {
	if current.bundle.Load().SharesKey(next.bundle.Load()) {
		return nil
	}
	return &IdentityError{AuthorityPath(dir), "not the CA that the cluster is running with; to " +
		"change the CA, first list both CA certificates in this file, or restart all nodes"}
}

// CoverHosts makes the node's certificate valid for the given DNS names and IP addresses. If one is
// missing, it reissues the certificate with the same key. That requires that the CA's key is
// available, that no operator has chosen the hosts, and that no other program manages the node's
// directory (see [IsProvided]). It returns the hosts that are still missing.
func (id *ClusterIdentity) CoverHosts(hosts []string) (missing []string, err error) {
	leaf := id.cert.Load().Leaf
	missing = pki.Missing(leaf, hosts)
	from := cmp.Or(id.issuer, id.dir)
	if len(missing) == 0 || !hasAutomaticHosts(leaf) || !canSign(from) ||
		IsProvided(id.dir) {
		return missing, nil
	}

	r := certRequest{name: id.name, role: RoleNode, hosts: hosts, isAutomatic: true,
		notAfter: certificateExpiry(time.Now())}
	if err := r.check(); err != nil {
		return missing, err
	}

	s, err := loadSigner(from)
	if err == nil {
		err = s.issue(id.dir, r, true) // true: replace the existing certificate
	}
	if err == nil {
		_, err = id.Renew()
	}
	return pki.Missing(id.cert.Load().Leaf, hosts), err
}

// Authority returns the CA of the client's cluster.
func (id *ClientIdentity) Authority() *Authority { return id.authority }
