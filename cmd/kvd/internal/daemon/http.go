package daemon

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"strconv"
	"strings"

	"github.com/spf13/pflag"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/jsonform"
	"kvd/cmd/kvd/internal/web"
	"kvd/netquic"
	"kvd/replication/client"
	"kvd/replication/server"
)

// httpSettings configure the HTTP front end.
type httpSettings struct {
	addr      string // "off" disables it
	isSet     bool   // the user set --http
	tokenFile string
	token     string
}

const (
	// DefaultHTTP is the address of the HTTP front end of a node on the default port.
	DefaultHTTP = "127.0.0.1:7480"
	// HTTPPortOffset is the offset of the default HTTP port from the node's port. The adjacent
	// ports are left to other nodes and their admin servers.
	HTTPPortOffset = 80
	// minSecretBytes rejects tokens and passwords that are short enough to guess.
	minSecretBytes = 16
)

func (h *httpSettings) addFlags(f *pflag.FlagSet) {
	f.StringVar(&h.addr, "http", DefaultHTTP,
		"listen address of the HTTP front end, host:port or off")
	f.StringVar(&h.tokenFile, "http-token", "",
		"file with the bearer token that HTTP clients must send")
	cli.MarkSettings(f, "http", "http-token")
}

// check reads the token, and rejects an address that other machines could use without
// authentication. hasCA says that the node can require client certificates.
func (h *httpSettings) check(hasCA bool) error {
	if h.addr == "off" {
		return nil
	}
	if err := cli.CheckAddress("http", h.addr); err != nil {
		return err
	}

	token, err := readSecret("http-token", h.tokenFile)
	if err != nil {
		return err
	}

	h.token = token
	if h.token == "" && !hasCA && !netquic.IsLoopback(h.addr) {
		return cli.Usagef("--http %s would give other machines unauthenticated access to all "+
			"data; listen on 127.0.0.1, or require a token with --http-token FILE; for TLS and "+
			"users, add --secure", h.addr)
	}
	return nil
}

// readSecret reads the token or password of a front end. It returns "" if file is "".
func readSecret(flag, file string) (string, error) {
	if file == "" {
		return "", nil
	}
	b, err := netquic.ReadSecret(file)
	if err != nil {
		return "", &cli.UsageError{Err: fmt.Errorf("--%s: %w", flag, err),
			Hint: "--" + flag + " takes the name of a private file that contains the secret"}
	}
	secret := strings.TrimSpace(string(b))
	if len(secret) < minSecretBytes || strings.ContainsAny(secret, " \t\r\n") {
		return "",
			cli.Usagef("--%s %s: the file must contain one word of at least %d characters", flag,
				file, minSecretBytes)
	}
	return secret, nil
}

// openHTTP binds the port of the HTTP front end. If the user did not set --http, a failure does not
// prevent the node from starting.
func (s *serveSettings) openHTTP(ctx context.Context, n *servedNode, log *slog.Logger) error {
	addr, encrypted := s.httpAddress(n.addr)
	if addr == "off" {
		return nil
	}

	o := web.Options{Token: s.http.token, Logger: log, Lines: web.Lines{Parse: parseLine},
		Memory: n.requests, Connections: n.daemon.resources.connections, Pauses: n.pauses}
	if encrypted {
		o.TLS = n.frontEndTLS("http", o.Token)
	}

	o.Store = n.store()
	o.Auth = n.auth(addr)
	d := web.New(o)
	err := server.RetryInUse(ctx, func() error { return d.Listen(addr) })
	if err != nil && !s.http.isSet {
		// The default port is unavailable, so any free port will do.
		err = d.Listen("127.0.0.1:0")
	}
	if err == nil {
		n.http = d
		return nil
	}

	err = errors.Join(err, d.Close())
	if !s.http.isSet {
		log.Warn("cannot start the HTTP front end; continuing without it", "error", err)
		return nil
	}
	return err
}

// parseLine parses a pair and its expiry time from one line of a request in JSON Lines.
func parseLine(line []byte) (client.Pair, error) {
	key, value, end, err := jsonform.ParsePair(line)
	return client.Pair{Key: key, Value: value, Expires: end}, err
}

// httpAddress returns the HTTP address of a node that listens on listen, and whether to use TLS
// with the node's certificate. If a member requires client certificates, HTTP is off by default, so
// that it does not bypass them. With --secure it stays on, because it then serves only users.
func (s *serveSettings) httpAddress(listen string) (addr string, encrypted bool) {
	switch {
	case s.http.isSet:
		return s.http.addr, s.encrypts(s.http.addr)
	case s.isMember && !s.Secure && s.requiresClientCert():
		return "off", false
	}
	_, port, _ := net.SplitHostPort(listen)
	n, _ := strconv.Atoi(port) // the address of a bound socket is valid
	n += HTTPPortOffset
	if n >= 1<<16 {
		n = 0 // any free port
	}
	return net.JoinHostPort("127.0.0.1", strconv.Itoa(n)), s.Secure
}

// httpURL returns the URL of the HTTP front end, or "off".
func (n *servedNode) httpURL() string {
	if n.http == nil {
		return "off"
	}
	return n.http.URL()
}
