package netquic

import (
	"cmp"
	"crypto/x509"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"kvd/netquic/internal/pki"
)

// Member describes a certificate in a cluster's certificate directory.
type Member struct {
	Name    string // from the file name; also the subject's name if Err is nil
	File    string
	Role    Role // RoleAuthority for ca.pem
	Pin     Pin
	Expires time.Time
	HasKey  bool  // the private key is in the directory too
	Err     error // why the certificate is invalid, or nil

	cert *x509.Certificate // nil if the file cannot be parsed
}

// Hosts returns the DNS names and IP addresses for which the certificate is valid.
func (m Member) Hosts() []string {
	if m.cert == nil {
		return nil
	}
	return pki.Hosts(m.cert)
}

// NeverExpires reports whether the certificate is valid indefinitely.
func (m Member) NeverExpires() bool { return m.cert != nil && expiryOf(m.cert).IsZero() }

// RoleAuthority is the role of the CA's own certificate.
const RoleAuthority Role = "authority"

// ListMembers returns the certificates in a certificate directory: those of the CAs first, and the
// others sorted by name. An invalid certificate is listed with its Err set.
func ListMembers(dir string) (*Authority, []Member, error) {
	a, err := LoadAuthority(AuthorityPath(dir))
	if err != nil {
		return nil, nil, err
	}

	entries, err := os.ReadDir(dir)
	if err != nil {
		return nil, nil, fmt.Errorf("list certificates: %w", err)
	}

	list := a.listAuthorities(dir)
	for _, e := range entries {
		name, ok := strings.CutSuffix(e.Name(), ".pem")
		if ok && name != authorityName {
			list = append(list, a.readMember(name, filepath.Join(dir, e.Name()),
				filepath.Join(dir, name+".key")))
		}
	}

	// In a mounted Kubernetes Secret, the certificate of a node or client is tls.crt; see
	// certdir.go.
	if hasSecretLeaf(dir) {
		list = append(list, a.readMember("", filepath.Join(dir, secretCertFile),
			filepath.Join(dir, secretKeyFile)))
	}
	return a, list, nil
}

// NodeNames returns the names of the nodes that have a certificate and a key in a certificate
// directory. If there are such nodes but none is usable, it returns the error of the first.
func NodeNames(dir string) ([]string, error) {
	_, list, err := ListMembers(dir)
	if err != nil {
		return nil, err
	}

	var names, bad []string
	for _, m := range list {
		switch {
		case !m.HasKey || m.Role == RoleAuthority || isShared(m.Name):
			// It has no key, is a CA, or is shared by several nodes, so it does not identify one
			// node.
		case m.Err != nil:
			bad = append(bad, m.Name)
		case m.Role == RoleNode:
			names = append(names, m.Name)
		}
	}

	// LoadCluster is called only for its error, which names the file and the problem.
	if len(names) == 0 && len(bad) > 0 {
		_, err = LoadCluster(dir, bad[0])
	}
	return names, err
}

// IssueNextNode is like IssueNode, but chooses the name: the first of n1, n2, ... that follows all
// such names in dir. Concurrent processes receive different names.
func IssueNextNode(dir string) (name string, err error) {
	for {
		name, err = nextNode(dir)
		if err == nil {
			err = IssueNode(dir, name)
		}
		if !errors.Is(err, fs.ErrExist) {
			return name, err
		}
	}
}

// nextNode returns the next unused name of the form nN. A key without a certificate also reserves
// its name, because the certificate may be about to be issued or renewed.
func nextNode(dir string) (string, error) {
	entries, err := os.ReadDir(dir)
	if err != nil {
		return "", fmt.Errorf("list certificates: %w", err)
	}
	last := uint64(0)
	for _, e := range entries {
		name := strings.ToLower(e.Name()) // some file systems are case-insensitive
		ext := filepath.Ext(name)
		number, ok := strings.CutPrefix(strings.TrimSuffix(name, ext), "n")
		isMemberFile := ext == ".pem" || ext == ".key"
		if n, err := strconv.ParseUint(number, 10, 32); ok && err == nil && isMemberFile {
			last = max(last, n)
		}
	}
	return fmt.Sprintf("n%d", last+1), nil
}

// listAuthorities describes the trusted CAs of dir, and the CA that issues certificates there.
func (a *Authority) listAuthorities(dir string) (list []Member) {
	add := func(file string, c *x509.Certificate, hasKey bool) {
		list = append(list, Member{Name: authorityName, File: file, Role: RoleAuthority,
			Pin: pinOf(c), Expires: c.NotAfter, HasKey: hasKey, cert: c})
	}

	s, err := loadSigner(dir)
	hasSigner := err == nil
	isSignerListed := false
	for i, c := range a.certs() {
		var hasKey bool
		if hasSigner {
			hasKey = pki.Matches(s.key, c)
			isSignerListed = isSignerListed || hasKey
		} else { // a key that cannot be loaded is attributed to the first CA
			hasKey = i == 0 && canSign(dir)
		}
		add(AuthorityPath(dir), c, hasKey)
	}

	if hasSigner && !isSignerListed { // it is an intermediate CA in a Kubernetes Secret
		add(filepath.Join(dir, secretCertFile), s.chain[0], true)
	}
	return list
}

// readMember describes a certificate file. If name is empty, the certificate supplies it.
func (a *Authority) readMember(name, file, keyFile string) Member {
	m := Member{Name: cmp.Or(name, filepath.Base(file)), File: file, HasKey: exists(keyFile)}
	chain, err := readChain(file)
	if err != nil {
		m.Err = err
		return m
	}

	m.cert = chain[0]
	m.Pin = pinOf(chain[0])
	m.Expires = chain[0].NotAfter
	var holder string
	m.Role, holder, m.Err = a.check(chain, time.Now())
	if m.Err != nil {
		return m
	}

	m.Name = cmp.Or(name, holder)
	if !isHolder(holder, m.Name) {
		m.Err = &CertError{CertWrongName, holder}
		return m
	}

	key, err := readKey(keyFile)
	switch {
	case !m.HasKey:
		// A certificate without its key is valid.
	case err != nil:
		m.Err = err
	case !pki.Matches(key, m.cert):
		m.Err = errors.New("the key file does not match the certificate")
	}
	return m
}
