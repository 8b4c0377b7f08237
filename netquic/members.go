package netquic

import (
	"crypto/x509"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"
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
}

// RoleAuthority is the role of the CA's own certificate.
const RoleAuthority Role = "authority"

// ListMembers returns the certificates in a certificate directory: the CA's first, and the others
// sorted by name. An invalid certificate is listed with its Err set.
func ListMembers(dir string) (*Authority, []Member, error) {
	a, err := LoadAuthority(filepath.Join(dir, AuthorityCertFile))
	if err != nil {
		return nil, nil, err
	}
	entries, err := os.ReadDir(dir)
	if err != nil {
		return nil, nil, fmt.Errorf("list certificates: %w", err)
	}
	list := []Member{newMember(dir, authorityName, a.cert)}
	list[0].Role = RoleAuthority
	for _, e := range entries {
		name, ok := strings.CutSuffix(e.Name(), ".pem")
		if ok && name != authorityName {
			list = append(list, a.readMember(dir, name))
		}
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
		case !m.HasKey || m.Role == RoleAuthority:
		case m.Err != nil:
			bad = append(bad, m.Name)
		case m.Role == RoleNode:
			names = append(names, m.Name)
		}
	}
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
		if n, err := strconv.ParseUint(number, 10, 32); ok && err == nil &&
			(ext == ".pem" || ext == ".key") {
			last = max(last, n)
		}
	}
	return fmt.Sprintf("n%d", last+1), nil
}

func newMember(dir, name string, cert *x509.Certificate) Member {
	m := Member{Name: name, File: filepath.Join(dir, name+".pem")}
	if cert != nil {
		m.Pin, m.Expires = pinOf(cert), cert.NotAfter
	}
	_, err := os.Stat(filepath.Join(dir, name+".key"))
	m.HasKey = err == nil
	return m
}

func (a *Authority) readMember(dir, name string) Member {
	m := newMember(dir, name, nil)
	b, err := os.ReadFile(m.File)
	if err != nil {
		m.Err = err
		return m
	}
	leaf, err := parseCert(m.File, b)
	if err != nil {
		m.Err = err
		return m
	}
	m = newMember(dir, name, leaf)
	role, holder, err := a.check(leaf, time.Now())
	m.Role, m.Err = role, err
	if err == nil && holder != name {
		m.Err = &CertError{CertWrongName, holder}
	}
	if m.Err != nil {
		return m
	}
	key, err := readKey(filepath.Join(dir, name+".key"))
	switch {
	case !m.HasKey:
	case err != nil:
		m.Err = err
	case !key.PublicKey.Equal(leaf.PublicKey):
		m.Err = errors.New("the key file does not match the certificate")
	}
	return m
}
