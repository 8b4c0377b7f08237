package netquic

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"kvd/lsm/smallfile"
	"kvd/netquic/internal/pki"
)

// A certificate directory holds the credentials of a cluster's nodes and clients. In kvd's own
// layout, it has ca.pem, optionally ca.key, and NAME.pem and NAME.key for each node or client; see
// authority.go. This file finds and loads those files.
//
// The directory may also have the layout of a Kubernetes TLS Secret, to which "secret" refers in
// the names here. Its certificate is that of a node, a client or a CA. Files in kvd's own layout
// take precedence. "Member" in a name means a node or a client that has a certificate.
const (
	secretAuthorityFile = "ca.crt"  // the trusted CAs; optional if secretCertFile is a CA
	secretCertFile      = "tls.crt" // a certificate, followed by its intermediates
	secretKeyFile       = "tls.key"
)

// exists reports whether path may exist. If that is unknown, the caller's read reports the error.
func exists(path string) bool {
	_, err := os.Stat(path)
	return !errors.Is(err, fs.ErrNotExist)
}

// AuthorityPath returns the file with the trusted CA certificates of a certificate directory: the
// first of ca.pem, ca.crt and tls.crt that exists. If none does, it returns the path of ca.pem.
func AuthorityPath(dir string) string {
	for _, name := range []string{AuthorityCertFile, secretAuthorityFile, secretCertFile} {
		path := filepath.Join(dir, name)
		if info, err := os.Stat(path); err == nil &&
			(info.Size() > 0 || name != secretAuthorityFile) { // some issuers leave ca.crt empty
			return path
		}
	}
	return filepath.Join(dir, AuthorityCertFile)
}

// hasSecretAuthority reports whether dir has a tls.crt that is a CA certificate.
func hasSecretAuthority(dir string) bool {
	chain, err := readChain(filepath.Join(dir, secretCertFile))
	return err == nil && chain[0].IsCA
}

// hasSecretLeaf reports whether dir has a tls.crt that is not a CA certificate.
func hasSecretLeaf(dir string) bool {
	return exists(filepath.Join(dir, secretCertFile)) && !hasSecretAuthority(dir)
}

// signerFiles returns the files of the CA that issues certificates in dir. They may not exist.
func signerFiles(dir string) (cert, key string) {
	key = filepath.Join(dir, authorityKeyFile)
	if !exists(key) && hasSecretAuthority(dir) {
		return filepath.Join(dir, secretCertFile), filepath.Join(dir, secretKeyFile)
	}
	return AuthorityPath(dir), key
}

// canSign reports whether dir has the private key of a CA.
func canSign(dir string) bool {
	_, key := signerFiles(dir)
	_, err := os.Stat(key)
	return err == nil
}

// memberFiles returns the files of the named node or client. They may not exist.
func memberFiles(dir, name string) (cert, key string) {
	cert = filepath.Join(dir, name+".pem")
	if !exists(cert) && hasSecretLeaf(dir) {
		return filepath.Join(dir, secretCertFile), filepath.Join(dir, secretKeyFile)
	}
	return cert, filepath.Join(dir, name+".key")
}

// needsCertificate reports whether dir has no certificate for name, but a CA that can issue one.
func needsCertificate(dir, name string) bool {
	cert, _ := memberFiles(dir, name)
	return !exists(cert) && canSign(dir)
}

// IsProvided reports whether a certificate directory is managed by another program, so that a node
// does not write to it: it has a tls.crt, or it has a CA and is not writable.
func IsProvided(dir string) bool {
	return exists(filepath.Join(dir, secretCertFile)) ||
		(exists(AuthorityPath(dir)) && !isWritable(dir))
}

// LoadCluster reads the identity of the named node from a certificate directory. If the node has no
// certificate and the directory holds the CA's key, LoadCluster issues one.
func LoadCluster(dir, name string) (*ClusterIdentity, error) {
	if err := CheckName(name); err != nil {
		return nil, err
	}

	if needsCertificate(dir, name) {
		// Another process may issue the certificate concurrently.
		if err := IssueNode(dir, name); err != nil && !errors.Is(err, fs.ErrExist) {
			return nil, err
		}
	}

	m, err := loadMember(dir, name, RoleNode)
	if err != nil {
		return nil, err
	}

	secret, err := m.connectionSecret(name)
	if err != nil {
		return nil, fmt.Errorf("encode private key: %w", err)
	}

	base, err := newIdentity(secret, m.cert)
	if err != nil {
		return nil, err
	}

	id := &ClusterIdentity{Identity: *base, authority: m.authority, dir: dir, name: name,
		renewing: new(sync.Mutex), issuersExpire: new(atomic.Pointer[time.Time])}
	id.issuersExpire.Store(&m.issuersExpire)
	return id, nil
}

// LoadNode is like LoadCluster, but does not write to a directory that [IsProvided]. If the node
// needs a certificate from the CA in such a directory, LoadNode uses a second directory, given by
// the argument own. It writes the certificate, its key and a copy of the CA certificates there.
// [ClusterIdentity.Renew] keeps them up to date.
func LoadNode(dir, own, name string) (*ClusterIdentity, error) {
	if err := CheckName(name); err != nil {
		return nil, err
	}
	if !IsProvided(dir) || !needsCertificate(dir, name) {
		return LoadCluster(dir, name)
	}

	// issueOwn replaces the CA certificates in the node's directory. If that directory has the key
	// of a CA, it may hold the only copy of a CA that can still issue certificates. The new CA
	// certificates must then include that CA.
	var current *Authority
	if canSign(own) {
		current, _ = LoadAuthority(AuthorityPath(own)) // an unusable one may be replaced
	}
	if err := issueOwn(dir, own, name, current); err != nil {
		return nil, err
	}

	id, err := LoadCluster(own, name)
	if err == nil {
		id.issuer = dir
	}
	return id, err
}

// reissueMargin is how long before its expiry issueOwn renews a certificate. It is longer than the
// period in which health checks warn.
const reissueMargin = 60 * 24 * time.Hour

// issueOwn brings the named node's own certificate directory up to date, with a certificate from
// the CA in the directory issuer. If current is not nil, the new CA certificates must include one
// of its CAs.
func issueOwn(issuer, own, name string, current *Authority) error {
	s, err := loadSigner(issuer)
	if err != nil {
		s, err = loadSigner(issuer) // the files may have been replaced meanwhile; see loadMember
	}
	if err == nil && current != nil {
		err = checkSuccessor(current, s.authority, issuer)
	}
	if err == nil {
		err = os.MkdirAll(own, 0o700)
	}
	if err != nil {
		return err
	}

	path := filepath.Join(own, AuthorityCertFile)
	bundle := s.authority.certs()
	if old, _ := smallfile.Read(path); !bytes.Equal(old, pki.EncodeCertificates(bundle...)) {
		if err := writeFile(path, pki.EncodeCertificates(bundle...), 0o644); err != nil {
			return err
		}
	}

	// Keep an existing certificate if it is from the same CA and does not expire soon.
	now := time.Now()
	r := certRequest{name: name, role: RoleNode, isAutomatic: true,
		notAfter: certificateExpiry(now)}
	if chain, err := readChain(filepath.Join(own, name+".pem")); err == nil {
		leaf := chain[0]
		if leaf.CheckSignatureFrom(s.chain[0]) == nil &&
			bytes.Equal(leaf.RawIssuer, s.chain[0].RawSubject) &&
			slices.EqualFunc(chain[1:], s.intermediates(), (*x509.Certificate).Equal) &&
			leaf.NotAfter.After(now.Add(reissueMargin)) {
			return nil
		}
		r.hosts = pki.Hosts(leaf)
	}
	return s.issue(own, r, true) // true: replace the existing certificate
}

// LoadClient reads the identity of the named client from a certificate directory. The name may also
// be that of a node, because node certificates are accepted wherever client certificates are.
//
// If dir [IsProvided] and has the CA's key but no such certificate, LoadClient signs a node
// certificate in memory. Commands in a pod can thus use the same directory as its node.
func LoadClient(dir, name string) (*ClientIdentity, error) {
	if err := RoleClient.CheckName(name); err != nil {
		return nil, err
	}
	if needsCertificate(dir, name) && IsProvided(dir) {
		return signInMemory(dir, name)
	}
	m, err := loadMember(dir, name, RoleClient)
	if err != nil {
		return nil, err
	}
	return &ClientIdentity{cert: m.cert, authority: m.authority}, nil
}

// signInMemory returns a node identity whose key is never stored.
func signInMemory(dir, name string) (*ClientIdentity, error) {
	s, err := loadSigner(dir)
	if err != nil {
		return nil, err
	}

	key, _, err := generateKey()
	if err != nil {
		return nil, err
	}

	leaf, err := certRequest{name: name, role: RoleNode, notAfter: certificateExpiry(time.Now())}.
		template()
	if err != nil {
		return nil, err
	}

	der, err := x509.CreateCertificate(rand.Reader, leaf, s.chain[0], key.Public(), s.key)
	if err == nil {
		leaf, err = x509.ParseCertificate(der)
	}
	if err != nil {
		return nil, fmt.Errorf("sign certificate: %w", err)
	}
	chain := append([]*x509.Certificate{leaf}, s.intermediates()...)
	return &ClientIdentity{cert: keyPair(chain, key), authority: s.authority}, nil
}

// loadedMember is the verified content of a certificate directory for one node or client.
type loadedMember struct {
	authority     *Authority
	cert          tls.Certificate
	holder        string    // the name or pattern in cert; see isShared
	issuersExpire time.Time // when the CA certificates on which cert depends expire
}

// connectionSecret returns the secret from which a node derives its QUIC reset and token keys. It
// survives a restart, and differs between nodes that share a private key.
func (m *loadedMember) connectionSecret(name string) ([]byte, error) {
	// An ECDSA key of this node alone is the secret by itself. Any other key is combined with the
	// node's name.
	if key, ok := m.cert.PrivateKey.(*ecdsa.PrivateKey); ok && !isShared(m.holder) {
		return key.Bytes()
	}
	secret, err := pki.EncodeKey(m.cert.PrivateKey)
	return append(secret, name...), err
}

// loadMember reads the CA certificates and the key and certificate of the named member. The
// certificate must have the role want or RoleNode.
func loadMember(dir, name string, want Role) (*loadedMember, error) {
	m, err := readMemberFiles(dir, name, want)
	if err != nil { // Kubernetes replaces all files at once, but that can happen between two reads
		return readMemberFiles(dir, name, want)
	}
	return m, nil
}

func readMemberFiles(dir, name string, want Role) (*loadedMember, error) {
	a, err := LoadAuthority(AuthorityPath(dir))
	if err != nil {
		return nil, err
	}

	path, keyPath := memberFiles(dir, name)
	chain, err := readChain(path)
	if err != nil {
		return nil, err
	}

	key, err := readKey(keyPath)
	if err != nil {
		return nil, err
	}
	if !pki.Matches(key, chain[0]) {
		return nil, &IdentityError{path, "the certificate does not match " + filepath.Base(keyPath)}
	}

	now := time.Now()
	role, holder, err := a.check(chain, now)
	if fault, ok := errors.AsType[*CertError](err); ok {
		reason := fault.reason()
		// The advice applies only if the leaf itself has expired, and kvd has issued it, which a
		// NotBefore of validFrom shows.
		if now.After(chain[0].NotAfter) && chain[0].NotBefore.Equal(validFrom) &&
			fault.Fault == CertExpired {
			reason += "; delete the certificate and issue it again (the key is kept)"
		}
		return nil, &IdentityError{path, reason}
	}

	if !isHolder(holder, name) || (role != want && role != RoleNode) {
		return nil, &IdentityError{path, fmt.Sprintf(
			"the certificate was issued to %s %s, not to %s %s", role, holder, want, name)}
	}

	m := &loadedMember{authority: a, cert: keyPair(chain, key), holder: holder}
	m.issuersExpire, err = a.bundle.Load().Verify(chain, now, role == RoleNode)
	if err != nil {
		// check has accepted the chain. It differs from Verify only in that it ignores the expiry
		// of a certificate that kvd has issued with a wrong clock; see hasWrongExpiry in
		// authority.go.
		m.issuersExpire = noExpiry
	}
	return m, nil
}

// BootstrapCluster creates cluster credentials for a standalone server whose identity
// EnsureIdentity has created in dir. It creates a CA, and issues the certificate of the first node
// for the server's existing key, so the server's pin stays valid. After a crash, call it again.
func BootstrapCluster(dir, name string) (*ClusterIdentity, error) {
	if err := CheckName(name); err != nil {
		return nil, err
	}
	if _, err := CreateAuthority(dir); err != nil && !errors.Is(err, fs.ErrExist) {
		return nil, err
	}

	path := filepath.Join(dir, name+".key")
	if _, err := os.Stat(path); errors.Is(err, fs.ErrNotExist) {
		key, err := ReadPrivate(filepath.Join(dir, keyFile))
		if err == nil {
			err = writeFile(path, key, 0o600)
		}
		if err != nil {
			return nil, err
		}
	}
	return LoadCluster(dir, name)
}
