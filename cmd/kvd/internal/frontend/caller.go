package frontend

import (
	"bytes"
	"crypto/sha256"
	"crypto/subtle"
	"crypto/tls"
	"errors"
	"strings"
	"time"

	"kvd/cmd/kvd/internal/frontend/tcp"
	"kvd/lsm/budget"
	"kvd/netquic"
	"kvd/replication/access"
)

// Auth configures how a front end identifies its clients. The zero value has no users. Users are
// enabled by "kvd auth enable", and log in with a token or a certificate; see package access. Until
// then, a front end may instead require a shared secret, which is one password for all clients.
type Auth struct {
	Guard *access.Guard
	// RejectAnonymous refuses clients that have neither the shared secret nor a certificate while
	// users are disabled. While users are enabled, a TLS listener accepts clients without a
	// certificate, because they can send a token. Without this option, disabling users would give
	// those connections full access.
	RejectAnonymous bool
	// UsersOnly refuses all clients while users are disabled.
	UsersOnly bool
}

// Need is what a caller must have for a command. The zero value denies the command to everyone, so
// a command cannot become available by omission.
type Need uint8

const (
	Nothing   Need = iota + 1
	User           // any authenticated caller
	Admin          // an administrator
	Read           // the right to read the command's keys
	Write          // the right to write them
	ReadWrite      // both, for a write that returns or tests the old value
)

var rights = [...]access.Right{Read: access.Read, Write: access.Write,
	ReadWrite: access.Read | access.Write}

// Rights returns the rights that are needed on each key. It is 0 unless the need concerns keys.
func (n Need) Rights() access.Right { return rights[n] }

// Admit must precede the check of commands that may write; see access.Guard.Admit.
func (c *Caller) Admit() access.Admission { return c.auth.Guard.Admit() }

// DefaultUser is the user name that goes with a shared secret. Many clients send it if they are
// configured with only a password, so it is also accepted with the token of any user.
const DefaultUser = "default"

// Caller is the client of a connection. It decides what the client may do: by the rights of its
// user while users are enabled, and otherwise by the shared secret or the certificate.
//
// The Allow methods return nil or an error of package access. They use the current users, so a
// revocation applies to open connections.
type Caller struct {
	auth     *Auth
	protocol string
	secret   string // the shared secret; "" if there is none
	prefix   []byte // added to each key
	addr     string
	conn     *tcp.Conn       // set until the first use, because the TLS handshake has to finish
	account  *budget.Account // counts toward the share of the user; nil for HTTP

	certificate access.Credentials
	session     *access.Session
	// hasUnknownCertificate postpones the login with a certificate that names no user. The client
	// may still send a token, and has then not failed to log in.
	hasUnknownCertificate bool
	hasSecret             bool   // the client has sent the shared secret
	wasAuthenticated      bool   // the last result of IsAuthenticated
	key                   []byte // scratch buffer
}

// NewCaller returns the caller of an HTTP request. state is nil without TLS. Once the caller is
// authenticated, its Allow methods are safe for concurrent use.
func (a *Auth) NewCaller(protocol, secret, addr string, state *tls.ConnectionState) Caller {
	c := Caller{auth: a, protocol: protocol, secret: secret}
	c.open(addr, state)
	return c
}

// NewCaller returns the caller of a Redis or memcached connection.
func (o *Options) NewCaller(protocol string, conn *tcp.Conn) Caller {
	return Caller{auth: &o.Auth, protocol: protocol, secret: o.Password, prefix: o.Prefix(),
		conn: conn, account: conn.Account}
}

// open records the client's address and certificate, and starts its first session. It relies on
// the TLS configuration, which package netquic builds, to have verified a certificate in state.
func (c *Caller) open(addr string, state *tls.ConnectionState) {
	c.addr = addr
	if state != nil {
		role, name := netquic.HolderOf(*state)
		c.certificate = access.Credentials{Certificate: name, Node: role == netquic.RoleNode}
	}
	c.LogOut()
}

// LogOut forgets the token or the shared secret. A certificate remains valid.
func (c *Caller) LogOut() {
	c.hasSecret = false
	c.wasAuthenticated = false
	c.useCertificate()
}

// useCertificate starts a new session with the client's certificate, or an anonymous one if the
// client has none or the certificate names no user.
func (c *Caller) useCertificate() {
	guard := c.auth.Guard
	credentials := c.certificate
	c.hasUnknownCertificate = false
	if credentials.Certificate != "" && !credentials.Node && guard.Enabled() {
		if _, isUser := guard.Policy().User(credentials.Certificate); !isUser {
			c.hasUnknownCertificate = true
			credentials = access.Credentials{}
		}
	}
	c.session, _ = guard.Login(c.protocol, c.addr, credentials) // a failed session refuses all
	c.account.SetUser(c.Name())
}

// Expects reports whether the front end should treat the given credentials as a login. It always
// should if there is a shared secret or users are enabled. Otherwise only the valid token of a user
// counts as a login. Clients can thus be given their tokens before users are enabled, and their
// connections keep working afterwards.
func (c *Caller) Expects(user, secret string) bool {
	if c.secret != "" || c.auth.Guard.Enabled() {
		return true
	}
	if access.CheckToken(secret) != nil {
		return false
	}
	session, _ := c.auth.Guard.Login(c.protocol, c.addr, credentialsOf(user, secret))
	return session.Identity().Authenticated
}

// ResemblesSecret reports whether word is the shared secret, or a token, which may be mistyped.
func (c *Caller) ResemblesSecret(word []byte) bool {
	if resemblesToken(word) {
		return true
	}
	return c.secret != "" && len(word) == len(c.secret) &&
		subtle.ConstantTimeCompare(word, []byte(c.secret)) == 1
}

// resemblesToken allows a few of the 48 hexadecimal digits to be missing or wrong.
func resemblesToken(word []byte) bool {
	const minDigits, maxOthers = 36, 4
	rest, hasPrefix := bytes.CutPrefix(word, []byte(access.TokenPrefix))
	if !hasPrefix {
		return false
	}
	digits := 0
	for _, c := range rest {
		if strings.IndexByte("0123456789abcdefABCDEF", c) >= 0 {
			digits++
		}
	}
	return digits >= minDigits && len(rest)-digits <= maxOthers
}

func credentialsOf(user, token string) access.Credentials {
	if user == DefaultUser {
		user = ""
	}
	return access.Credentials{User: user, Token: token}
}

// LogIn authenticates the client with a token or the shared secret. user may be empty. A failure is
// counted and leaves the caller unchanged; the front end must wait for delay before it replies.
func (c *Caller) LogIn(user, secret string) (delay time.Duration, err error) {
	c.ensureOpen()
	guard := c.auth.Guard
	switch isEnabled := guard.Enabled(); {
	case secret == "": // the Guard would take it for an anonymous login
	case !isEnabled && c.secret != "":
		want := sha256.Sum256([]byte(c.secret))
		got := sha256.Sum256([]byte(secret))
		if subtle.ConstantTimeCompare(want[:], got[:]) == 1 && (user == "" || user == DefaultUser) {
			c.hasSecret = true
			return 0, nil
		}

	case isEnabled || (c.isTrusted() && c.Expects(user, secret)): // a token; see Expects
		session, err := guard.Login(c.protocol, c.addr, credentialsOf(user, secret))
		if refusal, ok := errors.AsType[*access.LoginError](err); ok {
			return refusal.Delay, err
		}
		c.session = session
		c.hasUnknownCertificate = false
		c.account.SetUser(c.Name())
		return 0, nil
	}

	// The user name is not logged, because it could be a misplaced secret.
	return guard.LoginFailed(c.protocol, c.addr, ""), access.ErrUnauthenticated
}

// isTrusted reports whether the caller has access while users are disabled.
func (c *Caller) isTrusted() bool {
	if c.auth.UsersOnly {
		return false
	}
	if c.secret != "" {
		return c.hasSecret
	}
	return !c.auth.RejectAnonymous || c.certificate.Certificate != ""
}

// ensureOpen identifies the client of a connection, at the first use of its caller.
func (c *Caller) ensureOpen() {
	if conn := c.conn; conn != nil {
		c.conn = nil
		c.open(conn.RemoteAddr().String(), conn.TLS())
	}
}

// check returns the result of ask, which consults the session. While users are disabled, a session
// allows everything, and only isTrusted protects the data. For an untrusted caller, the result of
// ask therefore counts only if users were enabled throughout the call. If the policy has changed
// meanwhile, ask is repeated.
func (c *Caller) check(authorize func() error) error {
	c.ensureOpen()
	if c.isTrusted() {
		return authorize()
	}
	for guard := c.auth.Guard; ; {
		policy := guard.Policy()
		if !policy.Enabled() {
			return access.ErrUnauthenticated
		}
		if err := authorize(); guard.Policy() == policy {
			return err
		}
	}
}

func (c *Caller) allowUser() error {
	return c.check(func() error { return c.session.AllowUser() })
}

// IsAuthenticated reports whether the connection gets the input limits and timeouts of a known
// client. While the node's list of users may be outdated (access.ErrStale), the check has no
// result, and IsAuthenticated repeats its previous one.
func (c *Caller) IsAuthenticated() bool {
	if c.hasUnknownCertificate {
		c.useCertificate() // its user may have been added
	}
	if err := c.allowUser(); !errors.Is(err, access.ErrStale) {
		c.wasAuthenticated = err == nil
	}
	return c.wasAuthenticated
}

// Scope returns the caller's current rights on the front end's bucket, to check a whole pipeline.
// For a command that the Scope does not allow, the Allow methods decide and give the reason.
func (c *Caller) Scope() (scope access.Scope) {
	if c.check(func() error { scope = c.session.Scope(c.prefix); return nil }) != nil {
		return access.Scope{}
	}
	return scope
}

// Allow checks the part of a need that does not depend on keys.
func (c *Caller) Allow(need Need) error {
	err := c.allowUser() // also identifies a new client, whatever the need; see ensureOpen
	switch {
	case need == Nothing:
		return nil
	case err != nil && c.hasUnknownCertificate:
		// The client has sent a command instead of a token, so make the postponed login now.
		c.hasUnknownCertificate = false
		c.session, _ = c.auth.Guard.Login(c.protocol, c.addr, c.certificate)
		return c.Allow(need)
	case err != nil:
		return err
	case need == Admin:
		return c.check(func() error { return c.session.AllowAdmin() })
	case need == 0: // the command has not declared a need; see Need
		return access.ErrDenied
	}

	return nil
}

// AllowKey checks a need for a key, which is given without the bucket prefix.
func (c *Caller) AllowKey(need Need, key []byte) error {
	if need.Rights() == 0 {
		return access.ErrDenied
	}
	return c.check(func() error { return c.session.Allow(need.Rights(), c.storedKey(key)) })
}

// AllowListing checks that the caller may read all keys that begin with prefix.
func (c *Caller) AllowListing(prefix []byte) error {
	lower := c.storedKey(prefix)
	return c.AllowRange(Read, lower, PrefixEnd(lower))
}

// AllowRange checks the caller's rights on all keys in [lower, upper). The bounds are stored keys.
func (c *Caller) AllowRange(need Need, lower, upper []byte) error {
	return c.check(func() error { return c.session.AllowRange(need.Rights(), lower, upper) })
}

// storedKey returns key with the bucket prefix. The result is valid until the next call.
func (c *Caller) storedKey(key []byte) []byte {
	if len(c.prefix) == 0 {
		return key
	}
	stored := append(append(c.key[:0], c.prefix...), key...)
	if cap(stored) <= MaxKeptKeyBytes {
		c.key = stored
	}
	return stored
}

// Name returns the name of the caller's user or certificate, or "".
func (c *Caller) Name() string { return c.session.Name() }

// Audit logs an administrative command on the front end's bucket. args are names and values.
func (c *Caller) Audit(command string, result error, args ...any) {
	c.session.Audit(command, result, append(args, "prefix", string(c.prefix))...)
}

// CountDenied counts a command whose result is err, if err is a refusal of the caller.
func (c *Caller) CountDenied(err error) { c.auth.Guard.CountDenied(c.protocol, err) }
