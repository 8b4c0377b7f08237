package setup

import (
	"errors"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"kvd/cmd/kvd/internal/service"
	"kvd/netquic"
	"kvd/replication/wire"
)

func TestChooseAddress(t *testing.T) {
	a, b := netip.MustParseAddr("10.0.0.1"), netip.MustParseAddr("10.0.1.1")
	routes := map[string]netip.Addr{"near-a": a, "near-b": b}
	two := network{[]netip.Addr{a, b}, func(host string) netip.Addr { return routes[host] }}
	one, none := network{two.local[:1], two.source}, network{nil, two.source}
	for _, c := range []struct {
		n                      network
		flag, own, peers, want string
	}{
		{one, "", "", "", "10.0.0.1:7400"},
		{none, "", "", "", "no network address"},
		{two, "", "", "unroutable", "cannot choose"},
		{two, "", "", "near-b unroutable near-b", "10.0.1.1:7400"},
		{two, "", "", "near-a near-b", "cannot choose"},
		{two, "", "127.0.0.1 10.0.0.7 10.0.1.1", "near-a", "10.0.1.1:7400"},
		{two, "", "127.0.0.1 ::1", "near-a", "10.0.0.1:7400"},
		{two, "", "10.0.0.7", "near-a", "the invitation is for 10.0.0.7"},
		{two, "10.0.1.1:7500", "10.0.0.7", "near-a", "10.0.1.1:7500"},
		{two, "127.0.0.1", "", "", "only at 10.0.0.1, 10.0.1.1"},
		{two, "10.0.0.1:0", "", "", "must be an IP address"},
		{two, "db1", "", "", "must be an IP address"},
	} {
		addr, err := c.n.choose(c.flag, strings.Fields(c.own), strings.Fields(c.peers), 7400)
		if err == nil && addr.String() != c.want || err != nil && !strings.Contains(err.Error(), c.want) {
			t.Errorf("%+v: got %v, %v", c, addr, err)
		}
	}
}

func TestInvalidInviteesAreRefused(t *testing.T) {
	for _, arg := range []string{"n2", "n2=", "=10.0.0.2", "../x=10.0.0.2", "n2=10.0.0.2:7400", "app=10.0.0.2"} {
		if all, err := parseInvitees([]string{arg}, []string{"app"}); err == nil {
			t.Errorf("%s: got %v", arg, all)
		}
	}
}

func clientFile(t testing.TB) (dir string, content []byte) {
	dir = t.TempDir()
	if _, err := netquic.CreateAuthority(dir); err != nil {
		t.Fatal(err)
	}
	content, err := invitee{name: "app", role: netquic.RoleClient}.issue(dir, []string{"10.0.0.1:7400"})
	if err != nil {
		t.Fatal(err)
	}
	return dir, content
}

func TestCredentialsRoundTrip(t *testing.T) {
	dir, content := clientFile(t)
	c, err := parseCredentials(content)
	if err != nil {
		t.Fatal(err)
	}
	to := filepath.Join(t.TempDir(), "tls")
	if err := c.unpack(to); err != nil || !sameAuthority(dir, to) {
		t.Fatal(err)
	}
	for n := range len(content) - 1 {
		if _, err := parseCredentials(content[:n]); err != errNotCredentials {
			t.Fatalf("the first %d bytes: %v", n, err)
		}
	}
}

// The certificate of a node is an administrator, so a client must never receive one.
func TestClientCannotHaveTheNameOfANode(t *testing.T) {
	dir, _ := clientFile(t)
	if err := netquic.IssueNode(dir, "n2"); err != nil {
		t.Fatal(err)
	}
	if _, err := (invitee{name: "n2", role: netquic.RoleClient}).issue(dir, []string{"a:1"}); err == nil {
		t.Fatal("the key of a node was exported")
	}
}

func TestTokenOfAnotherClusterIsNotKeptInTheProfile(t *testing.T) {
	own, _ := clientFile(t)
	other, _ := clientFile(t)
	profile := filepath.Join(t.TempDir(), "client.toml")
	for text, isAccepted := range map[string]bool{
		"tls = '" + other + "'":                   true,
		"token-file = 't'\ntls = '" + own + "'":   true,
		"token-file = 't'\ntls = '" + other + "'": false,
		"token-file = 't'\npin = 'p'":             false,
	} {
		if err := os.WriteFile(profile, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		if err := checkProfile(profile, own); (err == nil) != isAccepted {
			t.Errorf("%q: got %v", text, err)
		}
	}
}

func TestFilesOfAnotherClusterAreNotOverwritten(t *testing.T) {
	own, _ := clientFile(t)
	other, _ := clientFile(t)
	t.Chdir(t.TempDir())
	for _, x := range []invitee{{name: "app", role: netquic.RoleClient}, {name: "n2", role: netquic.RoleNode}} {
		content, err := x.issue(own, []string{"10.0.0.1:7400"})
		if err = errors.Join(err, os.WriteFile(x.file(), content, 0o600)); err != nil {
			t.Fatal(err)
		}
		for _, dir := range []string{own, other, ""} {
			if err := checkOutputs([]invitee{x}, dir); (err == nil) != (dir == own) {
				t.Errorf("%s in %q: got %v", x.file(), dir, err)
			}
		}
	}
}

func TestInvitationInTheCertificateDirectoryIsNotDeleted(t *testing.T) {
	dir, _ := clientFile(t)
	file, addrs := filepath.Join(dir, "n2.invite"), []string{"10.0.0.1:7400"}
	if err := netquic.WriteInvitation(file, dir, "n2", addrs); err != nil {
		t.Fatal(err)
	}
	_, err := invitee{name: "n2", role: netquic.RoleNode}.issue(dir, addrs)
	if _, statErr := os.Stat(file); err != nil || statErr != nil {
		t.Fatal(err, statErr)
	}
}

func TestJoinRefusesUnsafeSettings(t *testing.T) {
	for want, config := range map[string]map[string]string{
		"would open the cluster":           {"data": "/data", "insecure-any-client": "true"},
		"cannot locate the data directory": {"data": "data"},
	} {
		err := (&machine{config: config}).checkUnused(t.Context(), service.Node{})
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%v: got %v", config, err)
		}
	}
}

func FuzzCredentials(f *testing.F) {
	f.Add([]byte("name='app'\naddrs=['a:1']\nca='a'\ncertificate='b'\nkey='c'\n"))
	f.Fuzz(func(t *testing.T, b []byte) {
		c, err := parseCredentials(b)
		if err != nil {
			return
		}
		for name := range c.files() {
			if filepath.Base(name) != name {
				t.Fatalf("the file %q is outside the directory", name)
			}
		}
	})
}

func TestIssuingAnInvitationKeepsOtherFiles(t *testing.T) {
	dir := t.TempDir()
	draft := filepath.Join(dir, "n2.draft")
	_, err := netquic.CreateAuthority(dir)
	if err = errors.Join(err, os.WriteFile(draft, []byte("mine"), 0o600)); err != nil {
		t.Fatal(err)
	}
	if _, err := IssueInvitation(dir, "n2", []string{"127.0.0.1:1"}, nil); err != nil {
		t.Error(err)
	}
	if b, err := os.ReadFile(draft); string(b) != "mine" {
		t.Errorf("the file has %q: %v", b, err)
	}
}

func TestClientsGetNoAddressOfADeadMember(t *testing.T) {
	got := clientAddrs(wire.ClusterMembers{Members: []wire.MemberState{
		{Addr: "a:1", State: "full", Alive: "down"},
		{Addr: "b:1", State: "lost", Alive: "down"},
		{Addr: "c:1", ClientAddr: "c:2", State: "joining", Alive: "alive"},
	}})
	if strings.Join(got, ",") != "a:1,c:2" {
		t.Error(got)
	}
}
