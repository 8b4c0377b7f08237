package netquic

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/binary"
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"
	"math/big"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"time"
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

// expiryOf returns the expiry time of a certificate, or zero if it never expires. A certificate
// that was issued while the clock was wrong never expires.
func expiryOf(leaf *x509.Certificate) time.Time {
	if leaf.NotAfter.Before(minPlausibleTime) || !leaf.NotAfter.Before(noExpiry) {
		return time.Time{}
	}
	return leaf.NotAfter
}

// Authority is the certificate authority (CA) that signs the certificates of a cluster's nodes and
// clients. It identifies the cluster. An Authority is immutable.
type Authority struct {
	cert *x509.Certificate
	pool *x509.CertPool
}

// ID identifies the CA: it is the first 8 bytes of the SHA-256 hash of the CA's public key
// (SubjectPublicKeyInfo).
func (a *Authority) ID() uint64 {
	sum := sha256.Sum256(a.cert.RawSubjectPublicKeyInfo)
	return binary.LittleEndian.Uint64(sum[:])
}

// LoadAuthority reads a CA certificate, such as AuthorityCertFile in a certificate directory. It
// does not need the CA's private key.
func LoadAuthority(path string) (*Authority, error) {
	b, err := os.ReadFile(path)
	if err != nil {
		return nil, fmt.Errorf("read CA certificate: %w", err)
	}
	cert, err := parseCert(path, b)
	if err != nil {
		return nil, err
	}
	return newAuthority(path, cert)
}

func newAuthority(path string, cert *x509.Certificate) (*Authority, error) {
	if !cert.IsCA || cert.KeyUsage&x509.KeyUsageCertSign == 0 {
		return nil, &IdentityError{path, "not a CA certificate"}
	}
	if err := cert.CheckSignatureFrom(cert); err != nil {
		return nil, &IdentityError{path, err.Error()}
	}
	a := &Authority{cert: cert, pool: x509.NewCertPool()}
	a.pool.AddCert(cert)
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
	path := filepath.Join(dir, AuthorityCertFile)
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
	template.IsCA, template.BasicConstraintsValid = true, true
	template.MaxPathLenZero = true // no intermediate CAs
	template.KeyUsage = x509.KeyUsageCertSign
	if err := writeCert(path, template, template, &key.PublicKey, key); err != nil {
		return nil, err
	}
	return LoadAuthority(path)
}

// IssueNode creates the key NAME.key and the certificate NAME.pem of a node in dir, which must
// contain the CA and its private key. It never replaces an existing certificate. An existing key
// without a certificate is reused, which preserves the node's pin.
func IssueNode(dir, name string) error {
	return issue(dir, name, RoleNode, certificateExpiry(time.Now()))
}

// IssueClient is like IssueNode, but issues a client certificate.
func IssueClient(dir, name string) error {
	return issue(dir, name, RoleClient, certificateExpiry(time.Now()))
}

func issue(dir, name string, role Role, notAfter time.Time) error {
	if err := CheckName(name); err != nil {
		return err
	}
	a, signer, err := loadSigner(dir)
	if err != nil {
		return err
	}
	unlock, err := lockDir(dir)
	if err != nil {
		return fmt.Errorf("lock certificate directory: %w", err)
	}
	defer unlock()
	path := filepath.Join(dir, name+".pem")
	if err := refuseExisting(path); err != nil {
		return err
	}
	key, err := ensureKey(filepath.Join(dir, name+".key"), path)
	if err != nil {
		return err
	}
	template, err := newTemplate(name)
	if err != nil {
		return err
	}
	template.NotAfter = notAfter
	template.URIs = []*url.URL{memberURI(role, name)}
	template.KeyUsage = x509.KeyUsageDigitalSignature
	template.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}
	if role == RoleNode {
		template.ExtKeyUsage = append(template.ExtKeyUsage, x509.ExtKeyUsageServerAuth)
		template.DNSNames = []string{"kvd"} // the TLS server name that clients send
	}
	return writeCert(path, template, a.cert, &key.PublicKey, signer)
}

// loadSigner reads the CA certificate and its private key.
func loadSigner(dir string) (*Authority, *ecdsa.PrivateKey, error) {
	certPath := filepath.Join(dir, AuthorityCertFile)
	a, err := LoadAuthority(certPath)
	if err != nil {
		return nil, nil, err
	}
	keyPath := filepath.Join(dir, authorityKeyFile)
	key, err := readKey(keyPath)
	if err != nil {
		return nil, nil, err
	}
	if !key.PublicKey.Equal(a.cert.PublicKey) {
		return nil, nil, &IdentityError{keyPath, "the private key does not " +
			"match " + AuthorityCertFile}
	}
	return a, key, nil
}

func newTemplate(name string) (*x509.Certificate, error) {
	serial, err := rand.Int(rand.Reader, new(big.Int).Lsh(big.NewInt(1), 120))
	if err != nil {
		return nil, fmt.Errorf("generate certificate serial number: %w", err)
	}
	return &x509.Certificate{SerialNumber: serial, Subject: pkix.Name{CommonName: name},
		NotBefore: validFrom}, nil
}

func writeCert(path string, template, parent *x509.Certificate, public *ecdsa.PublicKey,
	signer *ecdsa.PrivateKey) error {
	der, err := x509.CreateCertificate(rand.Reader, template, parent, public, signer)
	if err != nil {
		return fmt.Errorf("sign certificate: %w", err)
	}
	b := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})
	return writeFile(path, b, 0o644)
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
	return fmt.Sprintf("invalid name %q: must be 1 to %d letters, digits, '.', '_' or '-', and "+
		"must not be %q", e.Name, maxNameBytes, authorityName)
}

// CheckName returns a *NameError if name is not a valid node or client name.
func CheckName(name string) error {
	valid := name != "" && len(name) <= maxNameBytes && !strings.EqualFold(name, authorityName)
	for _, c := range []byte(name) {
		switch {
		case 'a' <= c && c <= 'z', 'A' <= c && c <= 'Z', '0' <= c && c <= '9':
		case c == '.', c == '_', c == '-':
		default:
			valid = false
		}
	}
	if !valid {
		return &NameError{name}
	}
	return nil
}

// generateKey returns a new private key and its PEM encoding.
func generateKey() (*ecdsa.PrivateKey, []byte, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, nil, fmt.Errorf("generate private key: %w", err)
	}
	der, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		return nil, nil, fmt.Errorf("encode private key: %w", err)
	}
	return key, pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der}), nil
}
