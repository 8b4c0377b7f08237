package netquic

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"math/big"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"kvd/lsm/smallfile"
	"kvd/netquic/internal/pki"
)

// File names in a cluster's certificate directory. Besides the CA's certificate and key, the
// directory holds NAME.pem and NAME.key for each node and client that uses it.
const (
	AuthorityCertFile = "ca.pem" // the CA certificate, used to verify all others
	authorityKeyFile  = "ca.key" // its private key, mode 0600; needed to issue certificates
)

const (
	authorityName = "ca" // base name of the CA's files
	maxNameBytes  = 64

	certificateLifetime = 10 * 365 * 24 * time.Hour // of nodes and clients
)

// The widest validity period of a certificate. Certificates are valid from 1970, because a machine
// without a clock battery starts at that date. The CA certificate never expires, because its key
// must last as long as the cluster.
var (
	validFrom = time.Unix(0, 0).UTC()
	noExpiry  = time.Date(9999, 12, 31, 23, 59, 59, 0, time.UTC)
)

// minPlausibleTime predates kvd, so a clock that shows an earlier time is wrong.
var minPlausibleTime = time.Date(2025, 1, 1, 0, 0, 0, 0, time.UTC)

// certificateExpiry returns the expiry time of a certificate that is issued at now. If the clock is
// wrong, a meaningful expiry time cannot be computed, and the certificate never expires.
func certificateExpiry(now time.Time) time.Time {
	if now.Before(minPlausibleTime) {
		return noExpiry
	}
	return now.Add(certificateLifetime)
}

// expiryOf returns the expiry time of a certificate, or zero if it never expires.
func expiryOf(leaf *x509.Certificate) time.Time {
	if hasWrongExpiry(leaf) || !leaf.NotAfter.Before(noExpiry) {
		return time.Time{}
	}
	return leaf.NotAfter
}

// hasWrongExpiry reports whether a certificate was issued by kvd, which NotBefore shows, but
// expires before kvd existed. Its expiry time was then computed from a wrong clock, which
// certificateExpiry avoids for new certificates. Such a certificate is treated as one that never
// expires.
func hasWrongExpiry(leaf *x509.Certificate) bool {
	return leaf.NotBefore.Equal(validFrom) && leaf.NotAfter.Before(minPlausibleTime)
}

// Authority is the certificate authority (CA) that signs the certificates of a cluster's nodes and
// clients, or a bundle of such CAs. An Authority is immutable, except that the one of a
// ClusterIdentity follows [ClusterIdentity.Renew].
type Authority struct {
	bundle *atomic.Pointer[pki.Bundle]
}

// ID identifies the CA: it is the first 8 bytes of the SHA-256 hash of the CA's public key
// (SubjectPublicKeyInfo), so it survives a renewal of the CA certificate. The first CA of a bundle
// determines its ID.
func (a *Authority) ID() uint64 {
	sum := sha256.Sum256(a.certs()[0].RawSubjectPublicKeyInfo)
	return binary.LittleEndian.Uint64(sum[:])
}

func (a *Authority) certs() []*x509.Certificate { return a.bundle.Load().Certs }

// LoadAuthority reads one or more CA certificates, such as those at the [AuthorityPath] of a
// certificate directory. It does not need a private key.
func LoadAuthority(path string) (*Authority, error) {
	b, err := smallfile.Read(path)
	if err != nil {
		return nil, fmt.Errorf("read CA certificate: %w", err)
	}

	certs, err := parseChain(path, b)
	if err != nil {
		return nil, err
	}

	// A certificate directory may be a mounted Kubernetes Secret; see certdir.go. If that has no
	// ca.crt, path is its tls.crt (secretCertFile), which must then be the CA itself.
	if filepath.Base(path) == secretCertFile {
		if !certs[0].IsCA {
			return nil, &IdentityError{path, "not a CA certificate, and " + secretAuthorityFile +
				" is missing or empty; put the CA certificate into that file"}
		}
		// The other certificates are the issuers of this CA. Trusting them would also admit the
		// certificates of every other CA that they have issued.
		certs = certs[:1]
	}
	return newAuthority(path, certs)
}

func newAuthority(path string, certs []*x509.Certificate) (*Authority, error) {
	bundle, err := pki.NewBundle(certs)
	if err != nil {
		return nil, &IdentityError{path, err.Error()}
	}
	a := &Authority{new(atomic.Pointer[pki.Bundle])}
	a.bundle.Store(bundle)
	return a, nil
}

// CreateAuthority creates the CA of a new cluster in dir. It fails if dir already has a CA, because
// a new key would invalidate all certificates of the cluster. If a crash left a key without a
// certificate, it creates the certificate for that key, so the ID of the CA stays the same.
func CreateAuthority(dir string) (*Authority, error) {
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, fmt.Errorf("create CA directory: %w", err)
	}

	unlock, err := lockDir(dir)
	if err != nil {
		return nil, fmt.Errorf("lock certificate directory: %w", err)
	}
	defer unlock()

	path := AuthorityPath(dir)
	if err := refuseExisting(path); err != nil {
		return nil, err
	}

	key, err := ensureKey(filepath.Join(dir, authorityKeyFile), path)
	if err != nil {
		return nil, err
	}

	template, err := newTemplate(authorityName)
	if err != nil {
		return nil, err
	}

	template.Subject = pkix.Name{CommonName: "kvd authority"}
	template.NotAfter = noExpiry
	template.IsCA = true
	template.BasicConstraintsValid = true
	template.MaxPathLenZero = true // no intermediate CAs
	template.KeyUsage = x509.KeyUsageCertSign

	self := &signer{chain: []*x509.Certificate{template}, key: key}
	if err := self.write(path, template, key.Public()); err != nil {
		return nil, err
	}
	return LoadAuthority(path)
}

// IssueNode creates the key NAME.key and the certificate NAME.pem of a node in dir, which must
// contain the CA and its private key. It never replaces an existing certificate. An existing key
// without a certificate is reused, which preserves the node's pin.
//
// The certificate is valid for the hosts "kvd", NAME and the loopback addresses. A node that has
// the CA's key adds its own hosts; see [ClusterIdentity.CoverHosts].
func IssueNode(dir, name string) error { return IssueNodeFor(dir, name, nil) }

// IssueNodeFor is like IssueNode, but makes the certificate valid for more DNS names and IP
// addresses. If hosts is not empty, they count as the operator's choice, and
// [ClusterIdentity.CoverHosts] does not reissue the certificate to add others.
func IssueNodeFor(dir, name string, hosts []string) error {
	return issueNew(dir, certRequest{name: name, role: RoleNode, hosts: hosts,
		isAutomatic: len(hosts) == 0, notAfter: certificateExpiry(time.Now())})
}

// IssueClient is like IssueNode, but issues a client certificate.
func IssueClient(dir, name string) error {
	return issueNew(dir, certRequest{name: name, role: RoleClient,
		notAfter: certificateExpiry(time.Now())})
}

// CheckHost returns an error unless host is a DNS name or an IP address that a certificate can
// hold.
func CheckHost(host string) error { return pki.CheckHost(host) }

// certRequest describes a certificate to be issued.
type certRequest struct {
	name        string
	role        Role
	hosts       []string // of a node, in addition to those that all nodes have
	isAutomatic bool     // no operator has chosen the hosts, so the node may replace them
	notAfter    time.Time
}

// automaticUnit is the organizational unit of a certificate with certRequest.isAutomatic.
const automaticUnit = "automatic hosts"

// hasAutomaticHosts reports whether a node may replace the hosts in its certificate, because no
// operator has chosen them. That includes the certificates from older versions of kvd, whose only
// host is plainServerName ("kvd").
func hasAutomaticHosts(leaf *x509.Certificate) bool {
	if !leaf.NotBefore.Equal(validFrom) { // kvd has not issued it
		return false
	}
	return slices.Contains(leaf.Subject.OrganizationalUnit, automaticUnit) ||
		slices.Equal(pki.Hosts(leaf), []string{plainServerName})
}

func (r certRequest) check() error {
	for _, host := range r.hosts {
		if err := CheckHost(host); err != nil {
			return err
		}
	}
	return r.role.CheckName(r.name)
}

func (r certRequest) template() (*x509.Certificate, error) {
	template, err := newTemplate(r.name)
	if err != nil {
		return nil, err
	}

	template.NotAfter = r.notAfter
	template.URIs = []*url.URL{memberURI(r.role, r.name)}
	template.KeyUsage = x509.KeyUsageDigitalSignature
	template.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}
	if r.role != RoleNode {
		return template, nil
	}

	template.ExtKeyUsage = append(template.ExtKeyUsage, x509.ExtKeyUsageServerAuth)
	pki.AddHosts(template, r.hosts...)
	if CheckHost(r.name) == nil && net.ParseIP(r.name) == nil {
		pki.AddHosts(template, r.name)
	}

	pki.AddHosts(template, plainServerName, "localhost", "127.0.0.1", "::1")
	if r.isAutomatic {
		template.Subject.OrganizationalUnit = []string{automaticUnit}
	}
	return template, nil
}

// issueNew issues a certificate in dir with the CA of dir, unless the certificate exists.
func issueNew(dir string, r certRequest) error {
	if err := r.check(); err != nil {
		return err
	}
	s, err := loadSigner(dir)
	if err != nil {
		return err
	}
	return s.issue(dir, r, false) // false: do not replace an existing certificate
}

// signer is a CA with its private key.
type signer struct {
	authority *Authority          // the trusted CAs of the signer's directory
	chain     []*x509.Certificate // the signer's certificate, followed by its issuers
	key       crypto.Signer
}

// loadSigner reads the CA certificate and its private key. If the file has several certificates,
// the signer is the one that matches the key.
func loadSigner(dir string) (*signer, error) {
	a, err := LoadAuthority(AuthorityPath(dir))
	if err != nil {
		return nil, err
	}

	certPath, keyPath := signerFiles(dir)
	key, err := readKey(keyPath)
	if err != nil {
		return nil, err
	}

	certs, err := readChain(certPath)
	if err != nil {
		return nil, err
	}

	i := slices.IndexFunc(certs, func(c *x509.Certificate) bool { return pki.Matches(key, c) })
	if i < 0 {
		return nil, &IdentityError{keyPath, "the private key does not match " +
			filepath.Base(certPath)}
	}

	if certPath == AuthorityPath(dir) { // the other certificates are trusted CAs, not its issuers
		certs = certs[:i+1]
	}
	return &signer{authority: a, chain: certs[i:], key: key}, nil
}

// intermediates returns the certificates that must be presented after one that s has signed.
func (s *signer) intermediates() []*x509.Certificate {
	return slices.DeleteFunc(slices.Clone(s.chain), pki.IsRoot)
}

// issue writes the certificate for r to dir, and its key if there is none. An existing certificate
// is an error unless replace is set.
func (s *signer) issue(dir string, r certRequest, replace bool) error {
	unlock, err := lockDir(dir)
	if err != nil {
		return fmt.Errorf("lock certificate directory: %w", err)
	}
	defer unlock()

	path := filepath.Join(dir, r.name+".pem")
	if strings.EqualFold(r.name+".key", secretKeyFile) &&
		exists(filepath.Join(dir, secretCertFile)) {
		return &IdentityError{path, "the name is reserved, because " + secretKeyFile +
			" is the key of " + secretCertFile + "; choose another name"}
	}
	if err := refuseExisting(path); err != nil && !replace {
		return err
	}

	key, err := ensureKey(filepath.Join(dir, r.name+".key"), path)
	if err != nil {
		return err
	}

	template, err := r.template()
	if err != nil {
		return err
	}
	return s.write(path, template, key.Public())
}

// write signs a certificate and writes it to path, followed by the intermediates.
func (s *signer) write(path string, template *x509.Certificate, public crypto.PublicKey) error {
	der, err := x509.CreateCertificate(rand.Reader, template, s.chain[0], public, s.key)
	if err != nil {
		return fmt.Errorf("sign certificate: %w", err)
	}
	chain := append([]*x509.Certificate{{Raw: der}}, s.intermediates()...)
	return writeFile(path, pki.EncodeCertificates(chain...), 0o644)
}

// newTemplate returns the fields that all certificates have, with a random 120-bit serial number.
func newTemplate(name string) (*x509.Certificate, error) {
	serial, err := rand.Int(rand.Reader, new(big.Int).Lsh(big.NewInt(1), 120))
	if err != nil {
		return nil, fmt.Errorf("generate certificate serial number: %w", err)
	}
	return &x509.Certificate{SerialNumber: serial, Subject: pkix.Name{CommonName: name},
		NotBefore: validFrom}, nil
}

// refuseExisting returns an error that matches fs.ErrExist if path exists.
func refuseExisting(path string) error {
	_, err := os.Lstat(path)
	if err == nil {
		return fmt.Errorf("%s: %w; refusing to overwrite it", path, fs.ErrExist)
	}
	if !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("check for an existing file: %w", err)
	}
	return nil
}

// NameError reports an invalid node or client name.
type NameError struct{ Name string }

func (e *NameError) Error() string {
	return fmt.Sprintf("invalid name %q: must be 1 to %d letters, digits, '.', '_' or '-' (for a "+
		"client also '@'), and must not be %q", e.Name, maxNameBytes, authorityName)
}

// CheckName returns a *NameError if a certificate of this role cannot have the name. The name of a
// client is that of a user, so it may also contain '@'.
func (r Role) CheckName(name string) error {
	if r == RoleClient && CheckName(strings.ReplaceAll(name, "@", ".")) == nil {
		return nil
	}
	return CheckName(name)
}

// CheckName returns a *NameError if name is not valid for both a node and a client.
func CheckName(name string) error {
	valid := name != "" && len(name) <= maxNameBytes && !strings.EqualFold(name, authorityName)
	for _, c := range []byte(name) {
		isLetter := ('a' <= c && c <= 'z') || ('A' <= c && c <= 'Z')
		isDigit := '0' <= c && c <= '9'
		isPunctuation := c == '.' || c == '_' || c == '-'
		if !isLetter && !isDigit && !isPunctuation {
			valid = false
		}
	}
	if !valid {
		return &NameError{name}
	}
	return nil
}

// generateKey returns a new private key and its PEM encoding.
func generateKey() (crypto.Signer, []byte, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, nil, fmt.Errorf("generate private key: %w", err)
	}
	text, err := pki.EncodeKey(key)
	return key, text, err
}
