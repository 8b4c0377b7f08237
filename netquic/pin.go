package netquic

import (
	"bufio"
	"bytes"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/hex"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"

	"kvd/lsm/shellword"
	"kvd/lsm/smallfile"
)

// Pin identifies a server by its public key. It is the SHA-256 hash of the certificate's
// SubjectPublicKeyInfo (RFC 7469). Authentication by pin ignores the host names and validity dates
// in the certificate. The zero Pin matches no server.
type Pin [sha256.Size]byte

const pinPrefix = "sha256:"

func (p Pin) String() string { return pinPrefix + hex.EncodeToString(p[:]) }

// ParsePin parses the output of Pin.String.
func ParsePin(s string) (p Pin, err error) {
	h, ok := strings.CutPrefix(s, pinPrefix)
	if ok {
		var b []byte
		b, err = hex.DecodeString(h)
		if err == nil && len(b) == len(p) {
			copy(p[:], b)
			return p, nil
		}
	}
	return p, fmt.Errorf("invalid pin %q: must be %q followed by %d hex digits",
		s, pinPrefix, 2*len(p))
}

// ReadPin returns the pin of the certificate in a PEM file, such as CertFile of a server's
// identity.
func ReadPin(certPath string) (Pin, error) {
	b, err := smallfile.Read(certPath)
	if err != nil {
		return Pin{}, fmt.Errorf("read certificate: %w", err)
	}
	leaf, err := parseCert(certPath, b)
	if err != nil {
		return Pin{}, err
	}
	return pinOf(leaf), nil
}

func pinOf(leaf *x509.Certificate) Pin { return sha256.Sum256(leaf.RawSubjectPublicKeyInfo) }

// PinMismatchError reports a server whose key differs from the one known for its address. Either
// the server was reinstalled, or the connection is being intercepted.
type PinMismatchError struct {
	Addr      string
	Want, Got Pin
	File      string // the known servers file that holds Want; empty when Options.Pin does
}

func (e *PinMismatchError) Error() string {
	s := fmt.Sprintf("the node at %s has public key %s, not the expected %s", e.Addr, e.Got, e.Want)
	if e.File == "" {
		return s
	}
	return s + "; if the node was reinstalled, run:\n" + trustCommand(e.Addr, e.Got, e.File)
}

// trustCommand returns the shell command that records p as the pin of addr.
func trustCommand(addr string, p Pin, file string) string {
	return fmt.Sprintf("  kvd trust %s %s --known-nodes %s", shellword.Quote(addr), p,
		shellword.Quote(file))
}

// UnknownServerError reports a server that has no known pin and is not on a loopback address.
type UnknownServerError struct {
	Addr string
	Pin  Pin
	File string // the known servers file
}

func (e *UnknownServerError) Error() string {
	return fmt.Sprintf("the node at %s is unknown and has public key %s; if the node's log shows "+
		"the same key, run:\n%s", e.Addr, e.Pin, trustCommand(e.Addr, e.Pin, e.File))
}

// verifier authenticates a server by pin, by CA or by the known servers file. A server on a
// loopback address that the file does not list is trusted on first use. A verifier is immutable.
type verifier struct {
	addr      string     // as passed to NewClient; the lookup key in file
	pin       Pin        // if zero, authority is used
	authority *Authority // if nil, file is used
	file      string
}

// knownServers serializes this process's updates of known servers files.
var knownServers sync.Mutex

// verify runs for every handshake, resumed ones included.
func (v *verifier) verify(cs tls.ConnectionState) error {
	if len(cs.PeerCertificates) == 0 {
		return errors.New("the server presented no certificate")
	}

	got := pinOf(cs.PeerCertificates[0])
	if v.pin != (Pin{}) {
		if got != v.pin {
			return &PinMismatchError{Addr: v.addr, Want: v.pin, Got: got}
		}
		return nil
	}

	if v.authority != nil {
		_, err := v.authority.verifyNode(cs)
		return err
	}

	want, known, err := v.lookup()
	switch {
	case err != nil:
		return err
	case known && want != got:
		return &PinMismatchError{Addr: v.addr, Want: want, Got: got, File: v.file}
	case !known && !IsLoopback(v.addr):
		return &UnknownServerError{Addr: v.addr, Pin: got, File: v.file}
	}
	return nil
}

// remember adds a server to the known servers file. It must be called after the handshake, which
// proves that the server has the private key.
func (v *verifier) remember(cs tls.ConnectionState) error {
	if v.pin != (Pin{}) || v.authority != nil {
		return nil
	}

	knownServers.Lock()
	defer knownServers.Unlock()

	got := pinOf(cs.PeerCertificates[0])
	want, known, err := v.lookup()
	switch {
	case err != nil:
		return err
	case known && want != got: // another process has added an entry since verify ran
		return &PinMismatchError{Addr: v.addr, Want: want, Got: got, File: v.file}
	case known:
		return nil
	}
	return rememberLocked(v.file, v.addr, got)
}

// Remember records p as the pin of addr in a known servers file, creating the file if needed. A
// server that starts on a loopback address uses it to register its pin with the clients of the same
// user, so that reinstalling the server needs no manual step.
func Remember(file, addr string, p Pin) error {
	knownServers.Lock()
	defer knownServers.Unlock()
	return rememberLocked(file, addr, p)
}

func rememberLocked(file, addr string, p Pin) error {
	text, err := smallfile.Read(file)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("read known nodes file: %w", err)
	}

	var kept []byte
	for line := range bytes.Lines(text) {
		if fields := bytes.Fields(line); len(fields) > 0 && string(fields[0]) == addr {
			continue
		}
		kept = append(kept, line...)
	}

	if len(kept) > 0 && kept[len(kept)-1] != '\n' {
		kept = append(kept, '\n')
	}

	kept = fmt.Appendf(kept, "%s %s\n", addr, p)
	if bytes.Equal(kept, text) {
		return nil
	}
	if err := os.MkdirAll(filepath.Dir(file), 0o700); err != nil {
		return fmt.Errorf("update known nodes file: %w", err)
	}
	if target, err := filepath.EvalSymlinks(file); err == nil { // the user's link stays
		file = target
	}
	return writeFile(file, kept, 0o600)
}

func (v *verifier) lookup() (Pin, bool, error) {
	b, err := smallfile.Read(v.file)
	if errors.Is(err, fs.ErrNotExist) {
		return Pin{}, false, nil
	}
	if err != nil {
		return Pin{}, false, fmt.Errorf("read known nodes file: %w", err)
	}
	return findPin(b, v.addr, v.file)
}

// findPin looks an address up in the text of a known servers file: one "address pin" per line,
// empty lines and lines starting with # are skipped.
func findPin(text []byte, addr, file string) (Pin, bool, error) {
	lines := bufio.NewScanner(bytes.NewReader(text))
	for n := 1; lines.Scan(); n++ {
		fields := strings.Fields(lines.Text())
		if len(fields) == 0 || strings.HasPrefix(fields[0], "#") || fields[0] != addr {
			continue
		}
		if len(fields) != 2 {
			return Pin{}, false, fmt.Errorf("%s:%d: expected an address and a pin", file, n)
		}
		pin, err := ParsePin(fields[1])
		if err != nil {
			return Pin{}, false, fmt.Errorf("%w (%s:%d)", err, file, n)
		}
		return pin, true, nil
	}

	if err := lines.Err(); err != nil {
		return Pin{}, false, fmt.Errorf("read known nodes file %s: %w", file, err)
	}
	return Pin{}, false, nil
}

// IsLoopback reports whether the host of addr (host:port) is localhost or a loopback IP address. It
// does not resolve names.
func IsLoopback(addr string) bool {
	host, _, err := net.SplitHostPort(addr)
	if err != nil {
		return false
	}
	ip := net.ParseIP(host)
	return host == "localhost" || (ip != nil && ip.IsLoopback())
}
