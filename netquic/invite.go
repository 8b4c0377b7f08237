package netquic

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"time"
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
	key       []byte // PKCS #8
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
	if err := checkInvitationAddrs(addrs); err != nil {
		return fmt.Errorf("write invitation for %s: %w", name, err)
	}
	id, err := LoadCluster(dir, name)
	if err != nil {
		return err
	}
	old, err := ReadInvitation(file)
	if err != nil || old.Name != name || old.authority.ID() != id.ID() {
		if err := refuseExisting(file); err != nil {
			return err
		}
	}
	cert := id.cert.Load()
	key, err := x509.MarshalPKCS8PrivateKey(cert.PrivateKey)
	if err != nil {
		return fmt.Errorf("encode private key: %w", err)
	}
	i := &Invitation{name, addrs, id.authority, cert.Leaf, key}
	return writeFile(file, i.encode(), 0o600)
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
	name  string
	perm  fs.FileMode
	block pem.Block
}

// files returns the node's files in the order in which to write them. The key precedes its
// certificate, because a certificate without a key is an error.
func (i *Invitation) files() []invitedFile {
	return []invitedFile{
		{AuthorityCertFile, 0o644, pem.Block{Type: "CERTIFICATE", Bytes: i.authority.cert.Raw}},
		{i.Name + ".key", 0o600, pem.Block{Type: "PRIVATE KEY", Bytes: i.key}},
		{i.Name + ".pem", 0o644, pem.Block{Type: "CERTIFICATE", Bytes: i.cert.Raw}},
	}
}

func (i *Invitation) encode() []byte {
	var b bytes.Buffer
	fmt.Fprintf(&b, `%s for node %s. On that node's machine, run: kvd --join FILE --data DIR
This file contains the private key of %[2]s. Keep it secret, and delete it after %[2]s has joined.
%s %s
`, invitationMark, i.Name, invitationNodes, strings.Join(i.Addrs, ", "))
	for _, f := range i.files() {
		fmt.Fprintf(&b, "\n%s\n", f.name)
		pem.Encode(&b, &f.block)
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
	var blocks [][]byte // in the order of Invitation.files
	for block, rest := pem.Decode(b); block != nil; block, rest = pem.Decode(rest) {
		blocks = append(blocks, block.Bytes)
	}
	if len(blocks) != 3 {
		return fail(fmt.Sprintf("found %d PEM blocks, expected 3 (two certificates and a key)",
			len(blocks)))
	}
	ca, err := x509.ParseCertificate(blocks[0])
	if err != nil {
		return fail(err.Error())
	}
	if i.authority, err = newAuthority(file, ca); err != nil {
		return nil, err
	}
	if i.cert, err = x509.ParseCertificate(blocks[2]); err != nil {
		return fail(err.Error())
	}
	i.key = blocks[1]
	key, err := x509.ParsePKCS8PrivateKey(i.key)
	if k, ok := key.(*ecdsa.PrivateKey); err != nil || !ok || !k.PublicKey.Equal(i.cert.PublicKey) {
		return fail("the key does not match the certificate")
	}
	role, name, err := i.authority.check(i.cert, time.Now())
	if fault, ok := errors.AsType[*CertError](err); ok {
		return nil, &IdentityError{file, "invalid certificate in the invitation: " + fault.reason()}
	}
	if role != RoleNode {
		return nil, &IdentityError{file, fmt.Sprintf("the invitation is for %s %s, not for a node",
			role, name)}
	}
	i.Name = name
	return i, nil
}

// Unpack writes the certificates and the key to the certificate directory dir, for use by
// LoadCluster. It creates the directory if needed and keeps existing files. If an existing file
// differs from the invitation's, Unpack fails and changes nothing.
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
		b, err := os.ReadFile(path)
		if errors.Is(err, fs.ErrNotExist) {
			missing = append(missing, f)
			continue
		}
		if err != nil {
			return fmt.Errorf("unpack invitation: %w", err)
		}
		if have, _ := pem.Decode(b); have == nil || !bytes.Equal(have.Bytes, f.block.Bytes) {
			return &IdentityError{path, "differs from the file in the invitation for " + i.Name +
				"; refusing to overwrite it"}
		}
	}
	for _, f := range missing {
		path := filepath.Join(dir, f.name)
		if err := writeFile(path, pem.EncodeToMemory(&f.block), f.perm); err != nil {
			return err
		}
	}
	return nil
}
