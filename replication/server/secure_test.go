package server

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"kvd/netquic"
	"kvd/replication/access"
	"kvd/replication/client"
)

// callAs reads a key on a new connection.
func callAs(t *testing.T, s *Server, o netquic.Options) error {
	t.Helper()
	conn, err := netquic.NewClient(s.Addr(), o)
	check(t, err)
	defer conn.Close()
	c := client.NewClusterClient([]string{s.Addr()}, func(string) (client.Caller, error) { return conn, nil },
		netquic.ErrInDoubt)
	defer c.Close()
	_, err = c.Get(t.Context(), []byte("key"), client.ReadOptions{})
	return err
}

// A secure node serves no client before authentication is enabled, and keeps its CA and its users
// across a restart and a conversion.
func TestSecureStandalone(t *testing.T) {
	t.Parallel()
	for name, tls := range map[string]string{"own CA": "", "--tls": filepath.Join(t.TempDir(), "tls")} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := Config{Dir: t.TempDir(), TLSDir: tls, Listen: anyPort, Secure: true, TLSHosts: "db.example"}
			check(t, open(t, c).Close())
			s := open(t, c)
			start(t, s)
			id := s.current.Load().Identity
			if s.current.Load().Cluster != nil {
				t.Fatal("the certificates have made the node a member")
			}
			cert, _ := id.HTTPS(false).GetCertificate(nil)
			check(t, errors.Join(cert.Leaf.VerifyHostname("db.example"), netquic.IssueClient(id.Dir(), "app")))
			app, err := netquic.LoadClient(id.Dir(), "app")
			check(t, err)
			put(t, s, "key")
			token := access.NewToken()
			_, err = s.Client().Users().Change(t.Context(), access.Change{Do: access.AddUsers,
				Users: []access.NewUser{{Name: "app", Admin: true, Token: access.HashToken(token)}}})
			check(t, err)
			verify := func(isEnabled bool) {
				t.Helper()
				for who, o := range map[string]netquic.Options{"anonymous": {}, "token": {Token: token},
					"certificate": {ClientCert: app}} {
					o.Authority = id.Authority()
					err := callAs(t, s, o)
					if isAllowed := isEnabled && who != "anonymous"; isAllowed && err != nil ||
						!isAllowed && !errors.Is(err, access.ErrUnauthenticated) {
						t.Errorf("%s, authentication enabled %v: %v", who, isEnabled, err)
					}
				}
			}
			verify(false)
			_, err = s.Client().Users().Change(t.Context(), access.Change{Do: access.Enable})
			check(t, err)
			verify(true)

			conn, err := s.dial(s.Addr())
			check(t, err)
			defer conn.Close()
			_, err = client.NewClient(conn, netquic.ErrInDoubt).Convert(t.Context(), standaloneName, false)
			check(t, err)
			for s.current.Load().Cluster == nil {
				time.Sleep(5 * time.Millisecond)
			}
			verify(true)
			c.Listen = s.Addr()
			check(t, s.Close())
			s = open(t, c)
			start(t, s)
			if now := s.current.Load(); now.Cluster == nil || now.Pin != id.Pin() {
				t.Error("after the conversion, the same settings do not start the member")
			}
			verify(true)

			c.Dir, c.TLSDir = t.TempDir(), id.Dir()
			if err := c.Check(); !isConfigError(err) {
				t.Errorf("the member may start again without its data: %v", err)
			}
		})
	}
}

func TestSecureCanBeAddedAndRemoved(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	var pin netquic.Pin
	for i, isSecure := range []bool{false, true, false} {
		s := open(t, Config{Dir: dir, Listen: anyPort, Secure: isSecure})
		c := s.current.Load()
		if c.Cluster != nil || (c.Identity != nil) != isSecure || i > 0 && c.Pin != pin {
			t.Errorf("start %d: %+v", i, c)
		}
		pin = c.Pin
		check(t, s.Close())
	}
}

func TestInvalidSecureConfig(t *testing.T) {
	t.Parallel()
	unrelated := t.TempDir()
	check(t, os.WriteFile(filepath.Join(unrelated, "letter"), nil, 0o600))
	for want, c := range map[string]Config{
		"cannot be combined": {InsecureAnyClient: true},
		"invalid host":       {TLSHosts: "db:7400"},
		"ca.pem":             {TLSDir: unrelated},
	} {
		c.Dir, c.Secure = t.TempDir(), true
		if err := c.Check(); !isConfigError(err) || !strings.Contains(err.Error(), want) {
			t.Errorf("%v, want %q", err, want)
		}
	}
}

func TestCertificateHosts(t *testing.T) {
	addresses := func() []string { return []string{"10.0.0.1"} }
	for named, want := range map[string]string{
		"db,db,a b": "db machine localhost 127.0.0.1",
		"db,::":     "db machine localhost 127.0.0.1 10.0.0.1",
		"":          "machine localhost 127.0.0.1 10.0.0.1", // as in ":7400"
	} {
		if got := strings.Join(certificateHosts(strings.Split(named, ","), "machine", addresses), " "); got != want {
			t.Errorf("%q: %q, want %q", named, got, want)
		}
	}
}
