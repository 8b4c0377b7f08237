package connect_test

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"kvd/cmd/kvprove/testcluster"
	"kvd/cmd/kvprove/testform"
	"kvd/lsm"
	"kvd/netquic"
	"kvd/replication/client"
	"kvd/replication/cluster"
	"kvd/replication/connect"
	"kvd/replication/ring"
)

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// standalone starts a standalone node for the duration of the test.
func standalone(t *testing.T) (addr, pin string) {
	target, stop := startStandalone()
	t.Cleanup(stop)
	addr, pin, _ = strings.Cut(strings.TrimPrefix(target, "kvd://"), "?pin=")
	return addr, pin
}

// newCA returns a certificate directory with a new CA and the client certificate "app".
func newCA(t *testing.T) string {
	dir := t.TempDir()
	_, err := netquic.CreateAuthority(dir)
	must(t, err)
	must(t, netquic.IssueClient(dir, "app"))
	return dir
}

// quicCluster is three nodes that communicate over QUIC on loopback ports.
type quicCluster struct {
	tls   string
	addrs []string
	stop  []func()
}

func startCluster(t *testing.T, requireClientCert bool) *quicCluster {
	c := &quicCluster{tls: newCA(t)}
	var servers []*netquic.Server
	var members []ring.Member
	for _, name := range []string{"n1", "n2", "n3"} {
		must(t, netquic.IssueNode(c.tls, name))
		identity, err := netquic.LoadCluster(c.tls, name)
		must(t, err)
		server, err := netquic.Listen("127.0.0.1:0",
			netquic.Options{Cluster: identity, RequireClientCert: requireClientCert})
		must(t, err)
		servers, c.addrs = append(servers, server), append(c.addrs, server.Addr().String())
		members = append(members, ring.Member{ID: ring.NodeID(name), Addr: server.Addr().String()})
	}
	for i, server := range servers {
		c.stop = append(c.stop, startMember(t, server, members[i].ID, members))
		t.Cleanup(c.stop[i])
	}
	return c
}

func startMember(t *testing.T, server *netquic.Server, self ring.NodeID, members []ring.Member) (stop func()) {
	placement, err := ring.NewPlacement(1, members, len(members))
	must(t, err)
	var peers atomic.Pointer[netquic.Peers] // a peer may connect before StartPeers returns
	node := testcluster.Open(t, lsm.Options{}, cluster.Options{
		Self: self, Placement: placement, Authority: 1, Members: func([]ring.Member) {},
		Send: func(to ring.NodeID, class uint8, message []byte) bool {
			p := peers.Load()
			return p != nil && p.Send(string(to), netquic.Class(class), message)
		}})
	others := map[string]string{}
	for _, m := range members {
		if m.ID != self {
			others[string(m.ID)] = m.Addr
		}
	}
	started, err := server.StartPeers(netquic.PeerOptions{Peers: others}, node.Cluster)
	must(t, err)
	peers.Store(started)
	ctx, cancel := context.WithCancel(context.Background())
	served := make(chan error, 1)
	node.Launch()
	go func() { served <- server.Serve(ctx, node.Cluster) }()
	return sync.OnceFunc(func() {
		cancel()
		runErr := node.Stop()
		if err := errors.Join(<-served, node.Close()); err != nil || !errors.Is(runErr, context.Canceled) {
			t.Error(err, runErr)
		}
	})
}

// silentAddress returns a loopback address that accepts packets and never responds.
func silentAddress(t *testing.T) string {
	socket, err := net.ListenPacket("udp", "127.0.0.1:0")
	must(t, err)
	t.Cleanup(func() { socket.Close() })
	return socket.LocalAddr().String()
}

// urlOf returns the URL of the addresses with the given pairs of option names and values. Its timeout
// is long enough for a slow machine.
func urlOf(addrs []string, options ...string) string {
	query := url.Values{"timeout": {"1m"}}
	for i := 0; i < len(options); i += 2 {
		query.Set(options[i], options[i+1])
	}
	return "kvd://" + strings.Join(addrs, ",") + "?" + query.Encode()
}

// checkUsable connects, and then writes and reads a key after the context of Dial was canceled.
func checkUsable(t *testing.T, target string) {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	c, err := connect.Dial(ctx, target)
	cancel()
	must(t, err)
	defer func() { must(t, c.Close()) }()
	if c.Timeout != time.Minute {
		t.Errorf("Timeout is %v, want the URL's", c.Timeout)
	}
	key := fmt.Append(nil, time.Now().UnixNano())
	_, err = c.Put(t.Context(), key, []byte("v"), client.WriteOptions{})
	must(t, err)
	v, err := c.Get(t.Context(), key, client.ReadOptions{})
	if err != nil || len(v.All) != 1 || string(v.All[0]) != "v" {
		t.Fatalf("read %q, %v", v.All, err)
	}
}

// dialError returns the error of a Dial that must fail without waiting for its timeout.
func dialError(t *testing.T, target string) error {
	t.Helper()
	began := time.Now()
	c, err := connect.Dial(t.Context(), target)
	if err == nil || c != nil {
		t.Fatalf("%s: got a client, and error %v", target, err)
	}
	if took := time.Since(began); took > 30*time.Second {
		t.Errorf("%s: retried for %v: %v", target, took, err)
	}
	return err
}

func checkErrorType[E error](t *testing.T, err error) {
	t.Helper()
	if want, ok := errors.AsType[E](err); !ok {
		t.Errorf("got %v, want a %T", err, want)
	}
}

func TestStandaloneWithPin(t *testing.T) {
	addr, pin := standalone(t)
	checkUsable(t, urlOf([]string{addr}, "pin", pin))
	checkUsable(t, urlOf([]string{addr, addr}, "pin", pin))
	wrong := netquic.Pin{1}.String()
	checkErrorType[*netquic.PinMismatchError](t, dialError(t, urlOf([]string{addr}, "pin", wrong)))
	checkErrorType[*netquic.CertError](t, dialError(t, urlOf([]string{addr}, "tls", newCA(t))))
}

// Each way to select the known-nodes file records the key on first use and rejects a changed key.
func TestStandaloneWithKnownNodes(t *testing.T) {
	addr, pin := standalone(t)
	t.Setenv("HOME", t.TempDir())
	t.Setenv("XDG_CONFIG_HOME", t.TempDir())
	config, err := os.UserConfigDir()
	must(t, err)
	fromEnv, fromURL := filepath.Join(t.TempDir(), "env"), filepath.Join(t.TempDir(), "known nodes")
	for _, c := range []struct{ env, url, file string }{
		{"", urlOf([]string{addr}), filepath.Join(config, "kvd", "known_nodes")},
		{fromEnv, urlOf([]string{addr}), fromEnv},
		{fromEnv, urlOf([]string{addr}, "known-nodes", fromURL), fromURL},
	} {
		t.Setenv("KVD_KNOWN_NODES", c.env)
		checkUsable(t, c.url)
		if text, err := os.ReadFile(c.file); string(text) != addr+" "+pin+"\n" {
			t.Errorf("%s contains %q, %v", c.file, text, err)
		}
		must(t, netquic.Remember(c.file, addr, netquic.Pin{1}))
		checkErrorType[*netquic.PinMismatchError](t, dialError(t, c.url))
	}
}

func TestListOfStandaloneNodesIsRejected(t *testing.T) {
	a, _ := standalone(t)
	b, _ := standalone(t)
	err := dialError(t, urlOf([]string{a, b}, "known-nodes", filepath.Join(t.TempDir(), "known")))
	if !errors.Is(err, client.ErrNoCluster) || !strings.Contains(err.Error(), "requires a cluster") {
		t.Errorf("got %v", err)
	}
}

func TestCluster(t *testing.T) {
	c := startCluster(t, false)
	checkUsable(t, urlOf(c.addrs, "tls", c.tls))
	checkUsable(t, urlOf(c.addrs[:1], "tls", c.tls))
	checkErrorType[*netquic.CertError](t, dialError(t, urlOf(c.addrs, "tls", newCA(t))))
	checkErrorType[*netquic.CertError](t, dialError(t, urlOf(c.addrs, "tls", newCA(t), "cert", "app")))

	fromConfig, err := connect.Config{Addrs: c.addrs, TLSDir: c.tls}.Dial(t.Context())
	must(t, err)
	defer fromConfig.Close()
	if r, err := fromConfig.Ring(t.Context()); err != nil || len(r.Members) != 3 {
		t.Errorf("the ring has %d members, %v", len(r.Members), err)
	}
}

func TestClusterWithClientCertificate(t *testing.T) {
	testform.Slow(t)
	c := startCluster(t, true)
	checkUsable(t, urlOf(c.addrs, "tls", c.tls, "cert", "app"))
	if err := dialError(t, urlOf(c.addrs, "tls", c.tls)); !errors.Is(err, netquic.ErrCertRefused) {
		t.Errorf("without a certificate: %v", err)
	}
}

func TestFirstAddressIsDown(t *testing.T) {
	testform.Slow(t)
	c := startCluster(t, false)
	checkUsable(t, urlOf([]string{silentAddress(t), c.addrs[1]}, "tls", c.tls))
	c.stop[0]()
	checkUsable(t, urlOf(c.addrs, "tls", c.tls))
}

func TestNoNodeResponds(t *testing.T) {
	addr, pin := silentAddress(t), netquic.Pin{1}.String()
	err := dialError(t, urlOf([]string{addr}, "pin", pin, "timeout", "100ms"))
	if !errors.Is(err, context.DeadlineExceeded) || !strings.Contains(err.Error(), addr) {
		t.Errorf("after the timeout: %v", err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	time.AfterFunc(50*time.Millisecond, cancel)
	if _, err := connect.Dial(ctx, urlOf([]string{addr}, "pin", pin)); !errors.Is(err, context.Canceled) {
		t.Errorf("after cancellation: %v", err)
	}
}

// Unusable credentials are an error. They must not fall back to the known-nodes file, which would trust
// this node on first use.
func TestInvalidConfig(t *testing.T) {
	addr, pin := standalone(t)
	t.Chdir(t.TempDir())
	t.Setenv("KVD_KNOWN_NODES", "known")
	for want, cfg := range map[string]connect.Config{
		"invalid pin":          {Pin: "sha256:12"},
		"all digits are zero":  {Pin: netquic.Pin{}.String()},
		"ca.pem":               {TLSDir: t.TempDir()},
		"missing.pem":          {TLSDir: newCA(t), Cert: "missing"},
		"cert requires tls":    {Cert: "app"},
		"mutually exclusive":   {Pin: pin, TLSDir: newCA(t)},
		"must not be negative": {Timeout: -1},
		"~ is not expanded":    {KnownNodes: "~/known"},
	} {
		cfg.Addrs = []string{addr}
		if _, err := cfg.Dial(t.Context()); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%+v: got error %v, want one with %q", cfg, err, want)
		}
	}
	if err := dialError(t, "kvd://"+addr+"?pin="); !strings.HasPrefix(err.Error(), "invalid kvd URL: ") {
		t.Errorf("got %v", err)
	}
}
