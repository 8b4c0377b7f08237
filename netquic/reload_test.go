package netquic

import (
	"context"
	"os"
	"path/filepath"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
)

// whoAmI responds to every request with the name and the token of its connection.
type whoAmI struct{ who string }

func (whoAmI) Login(c Credentials) (Handler, error) {
	if c.Token == "wrong" {
		return nil, &LoginError{Message: "wrong token"}
	}
	return whoAmI{c.Name + " " + c.Token}, nil
}

func (whoAmI) TryCall(_, dst []byte) ([]byte, bool) { return dst, false }

func (h whoAmI) Call(_ context.Context, _, dst []byte) ([]byte, error) {
	return append(dst, h.who...), nil
}

// reloadFixture is a server that requires a client certificate, and a client that reloads its files.
type reloadFixture struct {
	t      *testing.T
	files  CredentialFiles
	addr   string
	stop   func()
	client *Client
}

func (f *reloadFixture) must(err error) {
	f.t.Helper()
	if err != nil {
		f.t.Fatal(err)
	}
}

// replaceCA creates a CA, gives the client its certificates, and starts a server that trusts only that CA.
func (f *reloadFixture) replaceCA() {
	f.stop()
	dir := f.t.TempDir()
	_, err := CreateAuthority(dir)
	f.must(err)
	f.must(IssueClient(dir, f.files.Cert))
	for _, name := range []string{AuthorityCertFile, f.files.Cert + ".pem", f.files.Cert + ".key"} {
		b, err := os.ReadFile(filepath.Join(dir, name))
		f.must(err)
		f.must(writeFile(filepath.Join(f.files.Dir, name), b, 0o600))
	}
	id, err := LoadCluster(dir, "n1")
	f.must(err)
	s, err := Listen(f.addr, Options{Cluster: id, RequireClientCert: true})
	f.must(err)
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error)
	go func() { done <- s.Serve(ctx, whoAmI{}) }()
	f.addr = s.Addr().String()
	f.stop = func() {
		cancel()
		<-done
	}
}

func newReloadFixture(t *testing.T) *reloadFixture {
	dir := t.TempDir()
	f := &reloadFixture{t: t, addr: "127.0.0.1:0", stop: func() {},
		files: CredentialFiles{Dir: dir, Cert: "ann@example.com", Token: filepath.Join(dir, "token")}}
	f.replaceCA()
	t.Cleanup(func() { f.stop() })
	f.setToken("first")
	cert, err := LoadClient(dir, f.files.Cert)
	f.must(err)
	f.client, err = NewClient(f.addr, Options{ClientCert: cert, Token: "first", Reload: f.files,
		CallTimeout: time.Minute})
	f.must(err)
	t.Cleanup(func() { f.client.Close() })
	f.await("first", false)
	return f
}

func (f *reloadFixture) setToken(token string) {
	f.must(writeFile(f.files.Token, []byte(token), 0o600))
}

// await sends requests until the server sees the token.
func (f *reloadFixture) await(token string, mayFail bool) {
	f.t.Helper()
	for end := time.Now().Add(time.Minute); ; time.Sleep(time.Millisecond) {
		got, err := f.client.Call(f.t.Context(), []byte("?"), nil)
		if string(got) == f.files.Cert+" "+token {
			return
		}
		if err != nil && !mayFail || time.Now().After(end) {
			f.t.Fatalf("the server sees %q instead of the token %s: %v", got, token, err)
		}
	}
}

func TestClientReconnectsWithRenewedCertificates(t *testing.T) {
	f := newReloadFixture(t)
	f.replaceCA()
	f.await("first", true) // a request on the old connection may fail
}

func TestClientSwitchesToANewTokenWithoutFailingRequests(t *testing.T) {
	testform.Slow(t)
	f := newReloadFixture(t)
	old := f.client.links[0].current.Load()
	f.setToken("second")
	f.await("second", false)
	select {
	case <-old.conn.Context().Done():
	case <-time.After(time.Minute):
		t.Error("the connection with the old token stays open")
	}
}

func TestClientKeepsItsConnectionIfTheNewTokenIsRefused(t *testing.T) {
	testform.Slow(t)
	f := newReloadFixture(t)
	f.setToken("wrong")
	f.client.links[0].switchTo("wrong")
	f.await("first", false)
	f.setToken("second")
	f.await("second", false)
}

func TestClientKeepsItsCredentialsIfTheFilesAreUnusable(t *testing.T) {
	f := newReloadFixture(t)
	f.setToken("")
	f.must(os.Remove(filepath.Join(f.files.Dir, f.files.Cert+".key")))
	f.must(os.WriteFile(filepath.Join(f.files.Dir, AuthorityCertFile), []byte("partial"), 0o600))
	f.client.links[0].close()
	f.await("first", false)
}

func TestOnlyClientNamesMayContainAnAtSign(t *testing.T) {
	dir := t.TempDir()
	if _, err := CreateAuthority(dir); err != nil {
		t.Fatal(err)
	}
	if node, client := IssueNode(dir, "n@1"), IssueClient(dir, "c@1"); node == nil || client != nil {
		t.Errorf("a node: %v; a client: %v", node, client)
	}
}
