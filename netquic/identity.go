package netquic

import (
	"crypto"
	"crypto/hkdf"
	"crypto/rand"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"
	"math/big"
	"os"
	"path/filepath"
	"runtime"
	"sync/atomic"
	"time"

	"github.com/quic-go/quic-go"

	"kvd/lsm/shellword"
	"kvd/lsm/smallfile"
	"kvd/netquic/internal/pki"
)

// File names in an identity directory.
const (
	CertFile   = "cert.pem"   // the certificate, public
	keyFile    = "key.pem"    // its private key, mode 0600
	secretFile = "secret.bin" // 32 random bytes the QUIC keys are derived from, mode 0600
)

const secretBytes = 32

// Identity holds the credentials of a server: a key and a self-signed certificate. It also holds
// the keys for QUIC stateless resets, by which a restarted server tells clients at once that their
// connections are gone. An Identity is immutable, except that the certificate of a ClusterIdentity
// can be renewed.
type Identity struct {
	cert  *atomic.Pointer[tls.Certificate]
	reset quic.StatelessResetKey
	token quic.TokenGeneratorKey
}

// Pin returns the public key hash by which clients authenticate this server.
func (id *Identity) Pin() Pin { return pinOf(id.cert.Load().Leaf) }

// IdentityError reports a key, certificate or invitation file that cannot be used.
type IdentityError struct {
	File   string
	Reason string
}

func (e *IdentityError) Error() string { return e.File + ": " + e.Reason }

// EnsureIdentity reads the identity in dir and creates any missing files. It fails if other users
// can access the private files; see ReadPrivate. Each file is written atomically and durably. After
// a crash, the next call completes the identity with the same pin. Only one process at a time may
// use dir.
func EnsureIdentity(dir string) (*Identity, error) {
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, fmt.Errorf("create identity directory: %w", err)
	}

	secret, err := ensureSecret(filepath.Join(dir, secretFile))
	if err != nil {
		return nil, err
	}

	certPath := filepath.Join(dir, CertFile)
	key, err := ensureKey(filepath.Join(dir, keyFile), certPath)
	if err != nil {
		return nil, err
	}

	der, err := ensureCert(certPath, key)
	if err != nil {
		return nil, err
	}

	leaf, err := x509.ParseCertificate(der)
	if err != nil {
		return nil, fmt.Errorf("parse certificate: %w", err)
	}
	return newIdentity(secret, keyPair([]*x509.Certificate{leaf}, key))
}

// keyPair returns a chain, which begins with the leaf, and its key in the form of crypto/tls.
func keyPair(chain []*x509.Certificate, key crypto.Signer) tls.Certificate {
	cert := tls.Certificate{PrivateKey: key, Leaf: chain[0]}
	for _, c := range chain {
		cert.Certificate = append(cert.Certificate, c.Raw)
	}
	return cert
}

// newIdentity derives the keys for stateless resets and address tokens from secret, so that they
// are the same after a restart.
func newIdentity(secret []byte, cert tls.Certificate) (*Identity, error) {
	id := &Identity{cert: new(atomic.Pointer[tls.Certificate])}
	id.cert.Store(&cert)
	for info, dst := range map[string][]byte{
		"kvd stateless reset": id.reset[:], "kvd address token": id.token[:],
	} {
		k, err := hkdf.Key(sha256.New, secret, nil, info, len(dst))
		if err != nil {
			return nil, fmt.Errorf("derive connection keys: %w", err)
		}
		copy(dst, k)
	}
	return id, nil
}

func ensureSecret(path string) ([]byte, error) {
	b, err := ReadPrivate(path)
	if errors.Is(err, fs.ErrNotExist) {
		b = make([]byte, secretBytes)
		rand.Read(b)
		return b, writeFile(path, b, 0o600)
	}
	if err == nil && len(b) != secretBytes {
		return nil, &IdentityError{path, fmt.Sprintf(
			"file has %d bytes, expected %d; delete it to have a new one generated",
			len(b), secretBytes)}
	}
	return b, err
}

// ensureKey reads the key at path, or creates it. certPath is its certificate; see createKey.
func ensureKey(path, certPath string) (crypto.Signer, error) {
	key, err := readKey(path)
	if errors.Is(err, fs.ErrNotExist) {
		return createKey(path, certPath)
	}
	return key, err
}

func readKey(path string) (crypto.Signer, error) {
	b, err := ReadPrivate(path)
	if err != nil {
		return nil, err
	}
	key, err := pki.ParseKey(b)
	if err != nil {
		return nil, &IdentityError{path, err.Error()}
	}
	return key, nil
}

// createKey creates the key on the first start. It fails if the certificate exists: the key was
// then lost, and a new key would silently invalidate every client's pin.
func createKey(path, certPath string) (crypto.Signer, error) {
	if _, err := os.Stat(certPath); err == nil {
		cert := filepath.Base(certPath)
		return nil, &IdentityError{path, "the key file is missing, but " + cert +
			" exists; restore the key, or delete " + cert + " to generate a new identity"}
	}
	key, b, err := generateKey()
	if err != nil {
		return nil, err
	}
	return key, writeFile(path, b, 0o600)
}

// ensureCert reads the certificate of key at path, or creates it. It returns the DER encoding.
func ensureCert(path string, key crypto.Signer) ([]byte, error) {
	b, err := smallfile.Read(path)
	if errors.Is(err, fs.ErrNotExist) {
		der, err := selfSign(key)
		if err != nil {
			return nil, fmt.Errorf("create self-signed certificate: %w", err)
		}
		b := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})
		return der, writeFile(path, b, 0o644)
	}

	if err != nil {
		return nil, fmt.Errorf("read certificate: %w", err)
	}

	leaf, err := parseCert(path, b)
	if err != nil {
		return nil, err
	}
	if !pki.Matches(key, leaf) {
		return nil, &IdentityError{path, "the certificate does not match " + keyFile +
			"; delete the certificate to have a new one generated"}
	}
	return leaf.Raw, nil
}

// selfSign creates a self-signed certificate. Clients authenticate only the key, so the certificate
// names no real host and in practice never expires. There is no intermediate certificate, so the
// first flight of the handshake fits into three packets.
func selfSign(key crypto.Signer) ([]byte, error) {
	serial, err := rand.Int(rand.Reader, new(big.Int).Lsh(big.NewInt(1), 120))
	if err != nil {
		return nil, err
	}
	template := &x509.Certificate{
		SerialNumber: serial,
		Subject:      pkix.Name{CommonName: "kvd"},
		DNSNames:     []string{"kvd"},
		NotBefore:    time.Date(2020, 1, 1, 0, 0, 0, 0, time.UTC), // independent of the clock
		NotAfter:     time.Date(9999, 12, 31, 23, 59, 59, 0, time.UTC),
		KeyUsage:     x509.KeyUsageDigitalSignature,
		ExtKeyUsage:  []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth},
	}
	return x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
}

// parseCert returns the first certificate in the contents b of the file at path.
func parseCert(path string, b []byte) (*x509.Certificate, error) {
	chain, err := parseChain(path, b)
	if err != nil {
		return nil, err
	}
	return chain[0], nil
}

func parseChain(path string, b []byte) ([]*x509.Certificate, error) {
	chain, err := pki.ParseCertificates(b)
	if err != nil {
		return nil, &IdentityError{path, err.Error()}
	}
	return chain, nil
}

func readChain(path string) ([]*x509.Certificate, error) {
	b, err := smallfile.Read(path)
	if err != nil {
		return nil, fmt.Errorf("read certificate: %w", err)
	}
	return parseChain(path, b)
}

// ReadPrivate reads a secret, and refuses a file that other users can access. The file's group may
// read and write it if this process is in that group, or if root owns the file. Kubernetes gives
// such access to the pod's fsGroup, for Secrets and for all files of a data volume.
func ReadPrivate(path string) ([]byte, error) {
	info, err := os.Stat(path)
	if err != nil {
		return nil, fmt.Errorf("read private file: %w", err)
	}
	if err := checkPrivateMode(path, info); err != nil {
		return nil, err
	}
	b, err := smallfile.Read(path)
	if err != nil {
		return nil, fmt.Errorf("read private file: %w", err)
	}
	return b, nil
}

// checkPrivateMode returns an error if other users can access a private file.
func checkPrivateMode(path string, info fs.FileInfo) error {
	if runtime.GOOS == "windows" {
		return nil // the mode does not reflect the access control list
	}
	perm := info.Mode().Perm()
	if !tooOpen(perm, isGroupTrusted(info)) {
		return nil
	}
	right := 0o600 // the mode to recommend
	if ownedByRoot(info) && os.Geteuid() != 0 {
		right = 0o640 // this process needs group access to read the file
	}
	return &IdentityError{path, fmt.Sprintf("mode %#o lets other users access the file; run: "+
		"chmod %o %s", perm, right, shellword.Quote(path))}
}

// tooOpen reports whether a private file with this mode is refused.
func tooOpen(perm fs.FileMode, isGroupTrusted bool) bool {
	if isGroupTrusted {
		return perm&0o007 != 0
	}
	return perm&0o077 != 0
}

// writeFile replaces the contents of path with b, atomically and durably.
func writeFile(path string, b []byte, perm fs.FileMode) error {
	// A device reads as empty, and a link to a volume that is not mounted reads as missing. Neither
	// is a file that kvd has written.
	if _, err := os.Lstat(path); err == nil {
		if info, err := os.Stat(path); err != nil || !info.Mode().IsRegular() {
			return &IdentityError{path, "is not a regular file or a link to one; refusing to " +
				"overwrite it"}
		}
	}

	dir := filepath.Dir(path)
	f, err := os.CreateTemp(dir, filepath.Base(path)+".tmp*")
	if err != nil {
		return fmt.Errorf("write identity file: %w", err)
	}
	defer os.Remove(f.Name()) // fails once renamed

	_, err = f.Write(b)
	err = errors.Join(err, f.Chmod(perm), f.Sync(), f.Close())
	if err == nil {
		err = os.Rename(f.Name(), path)
	}
	if err == nil {
		err = syncDir(dir)
	}
	if err != nil {
		return fmt.Errorf("write identity file: %w", err)
	}
	return nil
}

func syncDir(dir string) error {
	d, err := os.OpenFile(dir, syncDirFlags, 0)
	if err != nil {
		return err
	}
	return errors.Join(d.Sync(), d.Close())
}

// baseConfig returns a TLS configuration for either role. It loads the certificate at each
// handshake, so a renewal takes effect immediately.
func (id *Identity) baseConfig(protocol string) *tls.Config {
	return &tls.Config{
		MinVersion: tls.VersionTLS13,
		GetCertificate: func(*tls.ClientHelloInfo) (*tls.Certificate, error) {
			return id.cert.Load(), nil
		},
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
			return id.cert.Load(), nil
		},
		NextProtos:             []string{protocol},
		SessionTicketsDisabled: true, // clients reconnect rarely; every handshake is a full one
	}
}
