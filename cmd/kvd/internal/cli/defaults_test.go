package cli

import (
	"errors"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/spf13/cobra"

	"kvd/cmd/kvd/internal/service"
	"kvd/netquic"
	"kvd/replication/access"
	"kvd/replication/server"
)

func TestDefaultCredentialsGoOnlyToTheDefaultNode(t *testing.T) {
	t.Setenv("KVD_TOKEN", "")
	dir, token := t.TempDir(), access.NewToken()
	tls, profile := filepath.Join(dir, "tls"), filepath.Join(dir, "client.toml")
	_, err := netquic.CreateAuthority(tls)
	err = errors.Join(err, netquic.IssueNode(tls, "n1"),
		os.WriteFile(server.OperatorTokenPath(dir), []byte(token), 0o600),
		os.WriteFile(profile, []byte("addr = 'a:1,b:1'\ntls = '/p'\ncert = 'app'"), 0o600))
	if err != nil {
		t.Fatal(err)
	}
	standalone := service.Node{Addr: "s:1", Data: dir, Pin: "pin"}
	member := service.Node{Addr: "m:1", Data: dir, Pin: "pin", ID: "n1", TLS: tls}
	for _, c := range []struct {
		node          service.Node
		profile, args string
		want          ClientSettings
	}{
		{service.Node{}, "", "", ClientSettings{Addr: DefaultListen}},
		{standalone, "", "", ClientSettings{Addr: "s:1", pin: "pin", operatorToken: token}},
		{standalone, "", "--token-file=t", ClientSettings{Addr: "s:1", pin: "pin", tokenFile: "t"}},
		{standalone, "", "--addr=s:1", ClientSettings{Addr: "s:1"}},
		{standalone, "", "--pin=other", ClientSettings{Addr: DefaultListen, pin: "other"}},
		{member, "", "", ClientSettings{Addr: "m:1", TLS: tls, Name: "n1"}},
		{member, "", "--token-file=t", ClientSettings{Addr: "m:1", TLS: tls, tokenFile: "t"}},
		{member, "", "--cert=app", ClientSettings{Addr: "m:1", TLS: tls, Name: "app"}},
		{member, "", "--tls=/x", ClientSettings{Addr: DefaultListen, TLS: "/x"}},
		{member, profile, "", ClientSettings{Addr: "a:1,b:1", TLS: "/p", Name: "app"}},
		{member, profile, "--token-file=t", ClientSettings{Addr: "a:1,b:1", TLS: "/p", tokenFile: "t"}},
		{member, profile, "--addr=a:1", ClientSettings{Addr: "a:1"}},
	} {
		runtimeDir := t.TempDir()
		if c.node.Addr != "" {
			if err := c.node.Publish(runtimeDir); err != nil {
				t.Fatal(err)
			}
		}
		env, cmd := NewEnv(io.Discard, io.Discard), &cobra.Command{}
		env.AddClientFlags(cmd)
		if err := cmd.ParseFlags(strings.Fields(c.args)); err != nil {
			t.Fatal(err)
		}
		if name, _, ok := strings.Cut(c.args, "="); ok {
			env.Origins[name[2:]] = OriginFlag
		}
		err := env.applyConnectionDefaults(cmd, defaultSources{profile: c.profile, runtimeDir: runtimeDir})
		if env.Client.Timeout = 0; err != nil || env.Client != c.want {
			t.Errorf("%+v: got %+v, %v", c, env.Client, err)
		}
	}
}

// Commands on a data directory need no node, and a node on loopback may need no certificate.
func TestUnusableServiceCredentialsDoNotFailCommands(t *testing.T) {
	t.Setenv("KVD_TOKEN", "")
	dir := t.TempDir()
	if err := (service.Node{Addr: "m:1", ID: "n1", TLS: dir}).Publish(dir); err != nil {
		t.Fatal(err)
	}
	var stderr strings.Builder
	env, cmd := NewEnv(io.Discard, &stderr), &cobra.Command{}
	env.AddClientFlags(cmd)
	err := env.applyConnectionDefaults(cmd, defaultSources{runtimeDir: dir})
	if err != nil || env.Client.Addr != DefaultListen || !strings.Contains(stderr.String(), "warning") {
		t.Fatalf("got %+v, %v, %q", env.Client, err, &stderr)
	}
}
