package netquic

import (
	"crypto/tls"
	"os"
	"slices"
	"time"
)

// CredentialFiles names the files from which the credentials of a client were loaded. The client
// reads them again before each connection attempt, so it survives their renewal. If a file is
// unusable, for example because its replacement is incomplete, the client keeps what it has.
type CredentialFiles struct {
	// Dir is the certificate directory of Options.Authority and Options.ClientCert, or "".
	Dir string
	// Cert is the name of Options.ClientCert in Dir, or "".
	Cert string
	// Token is the file with Options.Token, or "". A server checks the token of a connection for
	// every request, so the client also polls this file, and reconnects when it changes.
	Token string
}

// tokenPoll is the interval at which a client reads CredentialFiles.Token.
const tokenPoll = time.Second

// clientCredentials are what a client uses for a new connection. They are immutable.
type clientCredentials struct {
	authority *Authority
	cert      *ClientIdentity
	token     string
}

// reloaded returns c with the current contents of the files that are usable.
func (c clientCredentials) reloaded(files CredentialFiles) *clientCredentials {
	if files.Dir != "" {
		if authority, err := LoadAuthority(AuthorityPath(files.Dir)); err == nil {
			c.authority = authority
		}
	}
	if files.Cert != "" {
		if cert, err := LoadClient(files.Dir, files.Cert); err == nil {
			c.cert = cert
		}
	}
	if token, ok := files.token(); ok {
		c.token = token
	}
	return &c
}

// token reads the token again, unless the file is a pipe, which can be read only once.
func (files CredentialFiles) token() (token string, ok bool) {
	if info, err := os.Stat(files.Token); err != nil || !info.Mode().IsRegular() {
		return "", false
	}
	token, err := ReadToken(files.Token)
	return token, err == nil
}

// tlsConfig returns the configuration for one handshake.
func (c *Client) tlsConfig(credentials *clientCredentials) *tls.Config {
	verifier := *c.verifier
	verifier.authority = credentials.authority
	conf := &tls.Config{
		MinVersion:         tls.VersionTLS13,
		ServerName:         "kvd",
		NextProtos:         []string{timedProtocol, Protocol},
		InsecureSkipVerify: true, // VerifyConnection checks the pin or the CA instead
		VerifyConnection:   verifier.verify,
	}
	// A client in the process of a node may present that node's certificate instead of its own.
	if credentials.cert != nil {
		conf.Certificates = []tls.Certificate{credentials.cert.cert}
	} else if c.o.ClientNode != nil {
		conf.GetClientCertificate = c.o.ClientNode.baseConfig(Protocol).GetClientCertificate
	}
	return conf
}

// watchToken replaces the connections that have logged in with an earlier token. A session is one
// established connection, and a link (dial.go) holds the current session and dials its successor.
func (c *Client) watchToken() {
	for {
		select {
		case <-c.ctx.Done():
			return
		case <-time.After(tokenPoll):
		}
		token, ok := c.o.Reload.token()
		for _, l := range c.links {
			// A session is closed one poll after its replacement, when no call is about to use it.
			l.closeReplaced()
			if ok {
				l.switchTo(token)
			}
		}
	}
}

// switchTo replaces the current session if it has logged in with another token. The token is not
// passed on, because dial reads the file again. The session stays in use if the new login fails,
// because the server may not know the new token yet.
func (l *link) switchTo(token string) {
	// A retired session accepts no calls, so the next call dials with the new token anyway.
	if s := l.current.Load(); s == nil || s.retired.Load() || s.token == token {
		return
	}
	s, err := l.client.dial()
	if err != nil {
		return
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.client.ctx.Err() != nil {
		s.close(ReasonDone, ReasonDone.String(), ErrClosed)
		return
	}
	l.replaceLocked(s)
}

// closeReplaced closes the sessions that a newer one has replaced, once their calls have ended.
// Closing one earlier would leave the outcome of its calls unknown.
func (l *link) closeReplaced() {
	l.mu.Lock()
	replaced := slices.Clone(l.replaced)
	l.mu.Unlock()
	for _, s := range replaced {
		if s.inFlight.Load() == 0 && !s.isClosed() {
			s.close(ReasonDone, ReasonDone.String(), errDraining)
		}
	}
}
