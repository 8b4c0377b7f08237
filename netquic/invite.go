package netquic

import (
	"bytes"
	"cmp"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"kvd/lsm/smallfile"
	"kvd/netquic/internal/pki"
)

// Invitation holds what a node needs to join a cluster. It is copied to the node's machine as a
// single file that begins like this:
//
//	kvd invitation for node n4. On that node's machine, run: kvd --join FILE --data DIR
//	This file contains the private key of n4. Keep it secret, and delete it after n4 has joined.
//	Nodes: 10.0.0.1:7400, 10.0.0.2:7400
//
// The CA certificate and the node's key and certificate follow in PEM format. The addresses may be
// edited. They need not be trusted, because nodes authenticate each other by certificate.
type Invitation struct {
	Name  string   // the name of the invited node
	Addrs []string // host:port of existing members

	authority *Authority
	cert      *x509.Certificate
	issuers   []*x509.Certificate // the intermediates of cert
	key       []byte              // PEM
}

const (
	invitationMark  = "kvd invitation"
	invitationNodes = "Nodes:"
	invitationBytes = 1 << 20 // maximum file size, enough for thousands of addresses
)

// WriteInvitation writes an invitation for the named node to file, with mode 0600. If the node has
// no certificate in the certificate directory dir, WriteInvitation issues one, which requires the
// CA's key. It overwrites file only if that is an earlier invitation for the same node.
func WriteInvitation(file, dir, name string, addrs []string) error {
	return WriteInvitationFor(file, dir, name, addrs, nil)
}

// WriteInvitationFor is like WriteInvitation, but makes the node's certificate valid for the given
// DNS names and IP addresses. If an existing certificate lacks one, it is reissued with its key.
func WriteInvitationFor(file, dir, name string, addrs, hosts []string) error {
	if err := checkInvitationAddrs(addrs); err != nil {
		return fmt.Errorf("write invitation for %s: %w", name, err)
	}
	if err := addHosts(dir, name, hosts); err != nil {
		return err
	}

	id, err := LoadCluster(dir, name)
	if err != nil {
		return err
	}
	if id.isShared() {
		return &IdentityError{dir, "the nodes share one certificate, so " + name + " needs no " +
			"invitation; start it with a copy of this directory, --id and --join"}
	}

	// Only an earlier invitation for the same node of the same cluster may be overwritten.
	old, err := ReadInvitation(file)
	if err != nil || old.Name != name || old.authority.ID() != id.ID() {
		if err := refuseExisting(file); err != nil {
			return err
		}
	}

	cert := id.cert.Load()
	i := &Invitation{Name: name, Addrs: addrs, authority: id.authority, cert: cert.Leaf}
	i.key, err = pki.EncodeKey(cert.PrivateKey)
	if err != nil {
		return err
	}

	i.issuers, err = x509.ParseCertificates(slices.Concat(cert.Certificate[1:]...))
	if err != nil {
		return err
	}
	return writeFile(file, i.encode(), 0o600)
}

// addHosts issues or reissues the certificate of the named node in dir, unless it is valid for
// hosts already.
func addHosts(dir, name string, hosts []string) error {
	r := certRequest{name: name, role: RoleNode, hosts: hosts,
		notAfter: certificateExpiry(time.Now())}
	if err := r.check(); err != nil || len(hosts) == 0 {
		return err
	}

	m, err := loadMember(dir, name, RoleNode)
	switch {
	case needsCertificate(dir, name):
		return issueNew(dir, r)
	case err != nil || len(pki.Missing(m.cert.Leaf, hosts)) == 0:
		return err
	}

	s, err := loadSigner(dir)
	if err != nil {
		return err
	}
	r.hosts = append(pki.Hosts(m.cert.Leaf), hosts...)
	return s.issue(dir, r, true) // true: replace the existing certificate
}

// checkInvitationAddrs rejects addresses that another machine cannot dial, such as ":7400", and
// addresses that would break the comma-separated list in the file.
func checkInvitationAddrs(addrs []string) error {
	if len(addrs) == 0 {
		return errors.New("no node address given")
	}
	for _, addr := range addrs {
		if checkAddr(addr) != nil || addr[0] == ':' || strings.ContainsAny(addr, ", \t\r\n") {
			return fmt.Errorf("invalid node address %q: must be host:port", addr)
		}
	}
	return nil
}

// invitedFile is a file that an invitation adds to a certificate directory.
type invitedFile struct {
	name string
	perm fs.FileMode
	text []byte // PEM
}

// files returns the node's files in the order in which to write them. The key precedes its
// certificate, because a certificate without a key is an error.
func (i *Invitation) files() []invitedFile {
	return []invitedFile{
		{AuthorityCertFile, 0o644, pki.EncodeCertificates(i.authority.certs()...)},
		{i.Name + ".key", 0o600, i.key},
		{i.Name + ".pem", 0o644, pki.EncodeCertificates(i.chain()...)},
	}
}

func (i *Invitation) chain() []*x509.Certificate {
	return append([]*x509.Certificate{i.cert}, i.issuers...)
}

// isInstalledAs reports whether text, the contents of an existing file, has the same key as f. The
// file itself may differ, because certificates are renewed and CAs are added to bundles.
func (f invitedFile) isInstalledAs(text []byte) bool {
	want, err := pki.ParseCertificates(f.text)
	if err != nil { // f is the private key
		key, err := pki.ParseKey(text)
		if err == nil {
			text, err = pki.EncodeKey(key)
		}
		return err == nil && bytes.Equal(text, f.text)
	}
	have, _ := pki.ParseCertificates(text) // a corrupt file has no certificate
	return slices.ContainsFunc(have, func(c *x509.Certificate) bool {
		return pinOf(c) == pinOf(want[0])
	})
}

func (i *Invitation) encode() []byte {
	var b bytes.Buffer
	fmt.Fprintf(&b, `%s for node %s. On that node's machine, run: kvd --join FILE --data DIR
This file contains the private key of %[2]s. Keep it secret, and delete it after %[2]s has joined.
%s %s
`, invitationMark, i.Name, invitationNodes, strings.Join(i.Addrs, ", "))
	for _, f := range i.files() {
		fmt.Fprintf(&b, "\n%s\n%s", f.name, f.text)
	}
	return b.Bytes()
}

// ReadInvitation reads and validates an invitation file. Other users must not have access to it.
func ReadInvitation(file string) (*Invitation, error) {
	f, err := os.Open(file)
	if err != nil {
		return nil, fmt.Errorf("read invitation: %w", err)
	}
	defer f.Close()

	info, err := f.Stat()
	if err != nil {
		return nil, fmt.Errorf("read invitation: %w", err)
	}
	if info.IsDir() {
		return nil, &IdentityError{file, "is a directory, not an invitation file"}
	}

	b, err := io.ReadAll(io.LimitReader(f, invitationBytes+1))
	if err != nil {
		return nil, fmt.Errorf("read invitation: %w", err)
	}
	if len(b) > invitationBytes || !bytes.Contains(b, []byte(invitationMark)) {
		return nil, &IdentityError{file, "not an invitation file"}
	}
	if err := checkPrivateMode(file, info); err != nil {
		return nil, err
	}
	return parseInvitation(file, b)
}

func parseInvitation(file string, b []byte) (*Invitation, error) {
	fail := func(what string) (*Invitation, error) {
		return nil, &IdentityError{file, "the invitation is corrupt or truncated: " + what}
	}
	i := &Invitation{}
	for line := range strings.Lines(string(b)) {
		if list, ok := strings.CutPrefix(line, invitationNodes); ok {
			for addr := range strings.SplitSeq(list, ",") {
				i.Addrs = append(i.Addrs, strings.TrimSpace(addr))
			}
			break
		}
	}

	if err := checkInvitationAddrs(i.Addrs); err != nil {
		return fail(err.Error())
	}

	parts, blocks := splitAtKey(b)
	if blocks < 3 {
		return fail(fmt.Sprintf("found %d PEM blocks, expected 3 (two certificates and a key)",
			blocks))
	}

	cas, caErr := pki.ParseCertificates(parts[0])
	key, keyErr := pki.ParseKey(parts[1])
	chain, chainErr := pki.ParseCertificates(parts[2])
	err := cmp.Or(caErr, keyErr, chainErr)
	if err != nil {
		return fail(err.Error())
	}

	i.authority, err = newAuthority(file, cas)
	if err != nil {
		return nil, err
	}

	i.cert = chain[0]
	i.issuers = chain[1:]
	i.key, err = pki.EncodeKey(key)
	if err != nil || !pki.Matches(key, i.cert) {
		return fail("the key does not match the certificate")
	}

	role, name, err := i.authority.check(chain, time.Now())
	if fault, ok := errors.AsType[*CertError](err); ok {
		return nil, &IdentityError{file, "invalid certificate in the invitation: " + fault.reason()}
	}
	if role != RoleNode || isShared(name) {
		return nil, &IdentityError{file, fmt.Sprintf("the invitation is for %s %s, not for a node",
			role, name)}
	}
	i.Name = name
	return i, nil
}

// splitAtKey divides the PEM blocks of an invitation into the three parts of Invitation.files: the
// CA certificates before the key, the key, and the node's chain after it. It also returns the
// number of blocks.
func splitAtKey(text []byte) (parts [3][]byte, blocks int) {
	const beforeKey, atKey = 0, 1 // indexes in parts
	at := beforeKey
	for block, rest := pem.Decode(text); block != nil; block, rest = pem.Decode(rest) {
		if at == atKey || (at == beforeKey && block.Type != "CERTIFICATE") {
			at++
		}
		parts[at] = append(parts[at], pem.EncodeToMemory(block)...)
		blocks++
	}
	return parts, blocks
}

// Unpack writes the certificates and the key to the certificate directory dir, for use by
// LoadCluster. It creates the directory if needed and keeps existing files. If an existing file
// is for another key, Unpack fails and changes nothing.
func (i *Invitation) Unpack(dir string) error {
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return fmt.Errorf("create certificate directory: %w", err)
	}

	unlock, err := lockDir(dir)
	if err != nil {
		return fmt.Errorf("lock certificate directory: %w", err)
	}
	defer unlock()

	var missing []invitedFile
	for _, f := range i.files() {
		path := filepath.Join(dir, f.name)
		b, err := smallfile.Read(path)
		if errors.Is(err, fs.ErrNotExist) {
			missing = append(missing, f)
			continue
		}
		if err != nil {
			return fmt.Errorf("unpack invitation: %w", err)
		}
		if !f.isInstalledAs(b) {
			return &IdentityError{path, "differs from the file in the invitation for " + i.Name +
				"; refusing to overwrite it"}
		}
	}

	for _, f := range missing {
		path := filepath.Join(dir, f.name)
		if err := writeFile(path, f.text, f.perm); err != nil {
			return err
		}
	}
	return nil
}
