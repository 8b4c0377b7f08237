package server

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"

	"kvd/netquic"
	"kvd/replication/access"
	"kvd/replication/server/internal/gate"
)

// OperatorTokenPath returns the path of the operator token in the data directory dir. A standalone
// node creates the file when it starts. A client of the native protocol that presents this token is
// an administrator of that node, so a reader of the data directory cannot be locked out. The
// token stays valid after a conversion to a cluster. To replace it, delete the file and restart the
// node.
func OperatorTokenPath(dir string) string { return filepath.Join(dir, "tls", "operator.token") }

// operatorToken returns the token in the data directory. A standalone node generates one if there
// is none, or if other users could read it. A member has its certificate instead, and may get "".
func (s *settings) operatorToken(isStandalone bool) string {
	path := OperatorTokenPath(s.Dir)
	token, err := netquic.ReadToken(path)
	if err == nil {
		err = access.CheckToken(token)
	}
	if err == nil {
		return token
	}

	if !errors.Is(err, fs.ErrNotExist) {
		s.Logger.Warn("the operator token is unusable and is no longer accepted", "file", path,
			"error", err)
	}
	if !isStandalone {
		return ""
	}

	token = access.NewToken()
	if err := replaceSecret(path, token+"\n"); err != nil { // a node must start on a full disk
		s.Logger.Warn("cannot store the operator token; restart the node when this error is "+
			"resolved", "error", err)
	}
	return token
}

// replaceSecret writes a new file that only its owner can read. It does not sync the file, because
// the next start replaces a token that a crash has lost or truncated.
func replaceSecret(path, content string) error {
	if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		return err
	}
	if err := os.Remove(path); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	f, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	_, err = f.WriteString(content)
	return errors.Join(err, f.Close())
}

// newGate returns the handler through which clients reach n. Gate.Unprotected says whom the node
// serves while authentication is disabled. Each condition below overrides those before it.
func (s *settings) newGate(n *servedNode, operatorToken string) *gate.Gate {
	g := &gate.Gate{Guard: s.guard, Node: n.node, OperatorToken: operatorToken,
		Unprotected: gate.OperatorOnly}
	if n.cluster != nil {
		g.Node = n.cluster
		g.Unprotected = gate.CertificateHolders
	}
	if s.InsecureAnyClient || netquic.IsLoopback(s.Listen) {
		g.Unprotected = gate.Everyone
	}
	if s.Secure {
		g.Unprotected = gate.OperatorOnly
	}
	return g
}
