package netquic

import (
	"bytes"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"
)

// contents returns the contents of the files in a directory, by name.
func contents(t *testing.T, dir string) map[string]string {
	t.Helper()
	entries, err := os.ReadDir(dir)
	if err != nil {
		t.Fatal(err)
	}
	files := map[string]string{}
	for _, e := range entries {
		b, err := os.ReadFile(filepath.Join(dir, e.Name()))
		if err != nil {
			t.Fatal(err)
		}
		files[e.Name()] = string(b)
	}
	return files
}

func invite(t *testing.T, dir, name string, addrs ...string) *Invitation {
	t.Helper()
	file := filepath.Join(t.TempDir(), name+".invite")
	if err := WriteInvitation(file, dir, name, addrs); err != nil {
		t.Fatal(err)
	}
	i, err := ReadInvitation(file)
	if err != nil {
		t.Fatal(err)
	}
	return i
}

// TestInvitedNodeJoins joins a cluster of one node, from a directory without the CA's key.
func TestInvitedNodeJoins(t *testing.T) {
	home, elsewhere := authority(t), filepath.Join(t.TempDir(), "deep", "tls")
	n1 := startWithoutPeers(t, home, "n1")
	file := filepath.Join(t.TempDir(), "n2.invite")
	addr := n1.s.Addr().String()
	for range 2 { // the second time with another address
		if err := WriteInvitation(file, home, "n2", []string{addr, "n3.example.org:7400"}); err != nil {
			t.Fatal(err)
		}
		addr = "[::1]:7400"
	}
	if info, err := os.Stat(file); err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("%v, %v", info.Mode(), err)
	}
	i, err := ReadInvitation(file)
	if err != nil {
		t.Fatal(err)
	}
	if i.Name != "n2" || !slices.Equal(i.Addrs, []string{"[::1]:7400", "n3.example.org:7400"}) {
		t.Errorf("%s at %q", i.Name, i.Addrs)
	}
	for range 2 {
		if err := i.Unpack(elsewhere); err != nil {
			t.Fatal(err)
		}
	}
	want := contents(t, home)
	maps.DeleteFunc(want, func(name, _ string) bool { return name == "ca.key" || name[:2] == "n1" })
	if got := contents(t, elsewhere); !maps.Equal(got, want) || len(got) != 3 {
		t.Errorf("unpacked: %q", slices.Sorted(maps.Keys(got)))
	}
	if err := i.Unpack(home); err != nil {
		t.Errorf("where it was made: %v", err)
	}
	n2 := startWithoutPeers(t, elsewhere, "n2")
	n1.update(t, n2)
	n2.update(t, n1)
	waitLinks(t, 1, n1, n2)
}

// TestCorruptInvitation checks that a truncated or modified invitation is either rejected or still
// invites the same node.
func TestCorruptInvitation(t *testing.T) {
	i := invite(t, authority(t), "n1", "127.0.0.1:7400")
	whole := i.encode()
	check := func(what string, b []byte) {
		t.Helper()
		got, err := parseInvitation("f", b)
		var bad *IdentityError
		if err != nil && !errors.As(err, &bad) || err == nil && (got.Name != "n1" ||
			got.authority.ID() != i.authority.ID() || !got.cert.Equal(i.cert)) {
			t.Errorf("%s: %v, %v", what, got, err)
		}
	}
	for n := 0; n < len(whole)-1; n += 40 {
		if _, err := parseInvitation("f", whole[:n]); err == nil {
			t.Errorf("the first %d of %d bytes were taken", n, len(whole))
		}
	}
	r := rand.New(rand.NewPCG(1, 2))
	for range 300 {
		b := bytes.Clone(whole)
		at := r.IntN(len(b))
		b[at] ^= 1 << r.IntN(8)
		check(fmt.Sprintf("byte %d is %q", at, b[at]), b)
	}
	check("as Windows has it", bytes.ReplaceAll(whole, []byte("\n"), []byte("\r\n")))
	if _, err := parseInvitation("f", bytes.ReplaceAll(whole, []byte("\n"), []byte("\r\n"))); err != nil {
		t.Error(err)
	}
}

// TestForeignInvitation checks the errors for files that are not invitations or are meant for
// another holder.
func TestForeignInvitation(t *testing.T) {
	dir := authority(t)
	good := string(invite(t, dir, "n1", "127.0.0.1:7400").encode())
	late := invite(t, dir, "n1", "127.0.0.1:7400")
	if err := issue(dir, "late", RoleNode, time.Now().Add(-time.Hour)); err != nil {
		t.Fatal(err)
	}
	if err := IssueClient(dir, "app"); err != nil {
		t.Fatal(err)
	}
	as := func(name string) string {
		b, err := os.ReadFile(filepath.Join(dir, name+".pem"))
		if err != nil {
			t.Fatal(err)
		}
		if late.cert, err = parseCert(name, b); err != nil {
			t.Fatal(err)
		}
		key, err := os.ReadFile(filepath.Join(dir, name+".key"))
		if err != nil {
			t.Fatal(err)
		}
		text := string(late.encode())
		from := strings.Index(text, "-----BEGIN PRIVATE")
		to := strings.Index(text, "-----END PRIVATE")
		return text[:from] + string(key[:bytes.Index(key, []byte("-----END"))]) + text[to:]
	}
	for name, c := range map[string]struct {
		text string
		mode fs.FileMode
		want string
	}{
		"empty":            {"", 0o644, "not an invitation"},
		"a letter":         {"come at eight", 0o644, "not an invitation"},
		"a certificate":    {contents(t, dir)["ca.pem"], 0o644, "not an invitation"},
		"much":             {strings.Repeat(good, 1000), 0o600, "not an invitation"},
		"open":             {good, 0o644, "mode 0644 lets other users access the file; run: chmod 600 "},
		"no address":       {strings.Replace(good, "127.0.0.1:7400", "", 1), 0o600, `"": must be host:port`},
		"half an address":  {strings.Replace(good, "127.0.0.1:7400", ":7400", 1), 0o600, "must be host:port"},
		"a client":         {as("app"), 0o600, "the invitation is for client app"},
		"expired":          {as("late"), 0o600, "certificate in the invitation: expired (valid from"},
		"another's key":    {string(late.encode()), 0o600, "the key does not match the certificate"},
		"only its heading": {good[:200], 0o600, "corrupt or truncated: found 0 PEM blocks"},
	} {
		file := filepath.Join(t.TempDir(), "file")
		if err := os.WriteFile(file, []byte(c.text), c.mode); err != nil {
			t.Fatal(err)
		}
		if err := os.Chmod(file, c.mode); err != nil { // the umask has removed permissions
			t.Fatal(err)
		}
		_, err := ReadInvitation(file)
		if err == nil || !strings.HasPrefix(err.Error(), file+": ") ||
			!strings.Contains(err.Error(), c.want) {
			t.Errorf("%s: %v", name, err)
		}
	}
	if _, err := ReadInvitation(dir); err == nil || !strings.Contains(err.Error(), "a directory") {
		t.Error(err)
	}
	if _, err := ReadInvitation(filepath.Join(dir, "none")); !errors.Is(err, fs.ErrNotExist) {
		t.Error(err)
	}
}

// TestInvitationReplacesNothing checks that neither writing nor unpacking an invitation overwrites
// unrelated files.
func TestInvitationReplacesNothing(t *testing.T) {
	dir := authority(t)
	addrs := []string{"127.0.0.1:7400"}
	n1 := invite(t, dir, "n1", addrs...)
	file := filepath.Join(t.TempDir(), "file")
	for _, there := range []string{"a letter", string(n1.encode())} {
		if err := os.WriteFile(file, []byte(there), 0o600); err != nil {
			t.Fatal(err)
		}
		if err := WriteInvitation(file, dir, "n2", addrs); !errors.Is(err, fs.ErrExist) {
			t.Errorf("written over %.20q: %v", there, err)
		}
	}
	for _, bad := range [][]string{nil, {""}, {"host"}, {":7400"}, {"a:1,b:2"}, {"a:1", "b\n:2"}} {
		if err := WriteInvitation(file+"2", dir, "n2", bad); err == nil {
			t.Errorf("with the addresses %q", bad)
		}
	}
	if err := WriteInvitation(file+"2", dir, "../n2", addrs); err == nil {
		t.Error("with a bad name")
	}

	elsewhere := authority(t)
	again := t.TempDir() // has the cluster's authority, and another certificate of n1
	b := contents(t, dir)
	for _, name := range []string{"ca.pem", "ca.key"} {
		if err := os.WriteFile(filepath.Join(again, name), []byte(b[name]), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	clusterIdentity(t, again, "n1")
	for _, to := range []string{elsewhere, again} {
		before := contents(t, to)
		var bad *IdentityError
		if err := n1.Unpack(to); !errors.As(err, &bad) || !maps.Equal(before, contents(t, to)) {
			t.Errorf("unpacked over others: %v", err)
		}
	}
}

// TestNextNode checks that concurrent callers receive distinct names that follow all existing ones.
func TestNextNode(t *testing.T) {
	dir := authority(t)
	if names, err := NodeNames(dir); err != nil || len(names) != 0 {
		t.Errorf("%q, %v", names, err)
	}
	for _, name := range []string{"n2", "web", "n-9"} {
		if err := IssueNode(dir, name); err != nil {
			t.Fatal(err)
		}
	}
	if err := IssueClient(dir, "N3"); err != nil {
		t.Fatal(err)
	}
	var wg sync.WaitGroup
	for range 8 {
		wg.Go(func() {
			if _, err := IssueNextNode(dir); err != nil {
				t.Error(err)
			}
		})
	}
	wg.Wait()
	want := []string{"n-9", "n10", "n11", "n2", "n4", "n5", "n6", "n7", "n8", "n9", "web"}
	os.Remove(filepath.Join(dir, "n7.key")) // it is where the node is
	want = slices.DeleteFunc(want, func(name string) bool { return name == "n7" })
	if names, err := NodeNames(dir); err != nil || !slices.Equal(names, want) {
		t.Errorf("%q, %v", names, err)
	}
	os.Remove(filepath.Join(dir, authorityKeyFile))
	if _, err := IssueNextNode(dir); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("without the authority's key: %v", err)
	}
}

// TestNodeNamesReportsExpiredCertificate checks that an expired certificate yields an error, not an
// empty list.
func TestNodeNamesReportsExpiredCertificate(t *testing.T) {
	dir := authority(t)
	if err := issue(dir, "n1", RoleNode, time.Now().Add(-time.Hour)); err != nil {
		t.Fatal(err)
	}
	if names, err := NodeNames(dir); err == nil || !strings.Contains(err.Error(), "n1.pem: expired") {
		t.Errorf("%q, %v", names, err)
	}
}
