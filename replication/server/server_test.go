package server

import (
	"context"
	"errors"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/lsm"
	"kvd/netquic"
	"kvd/replication/client"
)

const anyPort = "127.0.0.1:0"

func isConfigError(err error) bool {
	_, ok := errors.AsType[*ConfigError](err)
	return ok
}

func check(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// open opens a node that is closed at the end of the test.
func open(t testing.TB, c Config) *Server {
	t.Helper()
	s, err := Open(t.Context(), c)
	check(t, err)
	t.Cleanup(func() { check(t, s.Close()) })
	s.Client().Timeout = time.Minute
	return s
}

// start runs a node and returns the channel that receives the result of Run.
func start(t testing.TB, s *Server) <-chan error {
	ran := make(chan error, 1)
	go func() { ran <- s.Run(t.Context()) }()
	return ran
}

// startTogether opens and runs nodes on empty directories.
func startTogether(t testing.TB, configs []Config) []*Server {
	nodes := make([]*Server, len(configs))
	check(t, testform.Together(len(configs), func(i int) error {
		configs[i].Dir = t.TempDir()
		s, err := Open(t.Context(), configs[i])
		if err == nil {
			t.Cleanup(func() { check(t, s.Close()) })
			s.Client().Timeout = time.Minute
			start(t, s)
		}
		nodes[i] = s
		return err
	}))
	return nodes
}

func put(t *testing.T, s *Server, key string) {
	t.Helper()
	_, err := s.Client().Put(t.Context(), []byte(key), []byte(key), client.WriteOptions{})
	check(t, err)
}

func wantKey(t *testing.T, s *Server, key string) {
	t.Helper()
	v, err := s.Client().Get(t.Context(), []byte(key), client.ReadOptions{})
	if err != nil || len(v.All) != 1 || string(v.All[0]) != key {
		t.Fatalf("get %s: %q, %v", key, v.All, err)
	}
}

// An invalid Config fails Check and Open alike, and creates no data directory.
func TestInvalidConfig(t *testing.T) {
	t.Parallel()
	dir, tls := filepath.Join(t.TempDir(), "data"), t.TempDir()
	for want, c := range map[string]Config{
		"--data is required":             {},
		"must be host:port":              {Dir: dir, Listen: "7400"},
		"does not authenticate clients":  {Dir: dir, Listen: ":0"},
		"apply only to cluster members":  {Dir: dir, Zone: "east"},
		"--tls is required":              {Dir: dir, ID: "n1"},
		"cannot be combined":             {Dir: dir, ID: "n1", Join: anyPort, Cluster: "n1=" + anyPort, Replace: "n2"},
		"--replace requires --join":      {Dir: dir, TLSDir: tls, ID: "n2", Replace: "n1"},
		"does not belong to a cluster":   {Dir: dir, TLSDir: tls},
		"existing invitation file":       {Dir: dir, TLSDir: tls, Join: "missing.invite"},
		"is not listed in --cluster":     {Dir: dir, TLSDir: tls, ID: "n2", Cluster: "n1=" + anyPort},
		"cannot connect to a wildcard a": {Dir: dir, TLSDir: tls, ID: "n1", Listen: ":0"},
	} {
		_, openErr := Open(t.Context(), c)
		for _, err := range []error{c.Check(), openErr} {
			if !isConfigError(err) || !strings.Contains(err.Error(), want) {
				t.Errorf("got %v, want a ConfigError with %q", err, want)
			}
		}
	}
	if err := (Config{Dir: dir, ID: "n1"}).Check(); !errors.Is(err, ErrNoTLS) {
		t.Errorf("got %v, want ErrNoTLS", err)
	}
	if _, err := os.Stat(dir); err == nil {
		t.Error("the data directory was created")
	}
}

func TestOpenRejectsUnrelatedFiles(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	check(t, os.WriteFile(filepath.Join(dir, "notes.txt"), nil, 0o600))
	_, err := Open(t.Context(), Config{Dir: dir, Listen: anyPort})
	if err == nil || !strings.Contains(err.Error(), "notes.txt") {
		t.Errorf("got %v", err)
	}
}

// Open fails if the directory or the port is in use, and releases what it has acquired.
func TestOpenInUse(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	used, unused := t.TempDir(), t.TempDir()
	first := open(t, Config{Dir: used, Listen: anyPort})
	if _, err := Open(t.Context(), Config{Dir: used, Listen: anyPort}); !errors.Is(err, lsm.ErrLocked) {
		t.Errorf("same directory: %v", err)
	}
	if _, err := Open(t.Context(), Config{Dir: unused, Listen: first.Addr()}); !errors.Is(err, syscall.EADDRINUSE) {
		t.Errorf("same port: %v", err)
	}
	open(t, Config{Dir: unused, Listen: anyPort})
}

// Close stops Run, and a node that is opened again has its data.
func TestCloseAndReopen(t *testing.T) {
	t.Parallel()
	for _, c := range []Config{{}, {ID: "n1", TLSDir: t.TempDir()}} {
		c.Dir, c.Listen = t.TempDir(), anyPort
		s := open(t, c)
		ran := start(t, s)
		put(t, s, "k")
		if err := s.Run(t.Context()); !errors.Is(err, ErrClosed) {
			t.Errorf("second Run: %v", err)
		}
		if got := s.Status().Cluster != nil; got != c.IsMember() {
			t.Errorf("%+v: member is %v", c, got)
		}
		c.Listen = s.Addr()
		check(t, errors.Join(s.Close(), <-ran))

		s = open(t, c)
		check(t, s.Close()) // without Run
		if err := s.Run(t.Context()); !errors.Is(err, ErrClosed) {
			t.Errorf("Run after Close: %v", err)
		}
		s = open(t, c)
		start(t, s)
		wantKey(t, s, "k")
	}
}

// A joining node waits for a cluster that does not respond until its context ends.
func TestJoinEndsWithContext(t *testing.T) {
	t.Parallel()
	silent, err := net.ListenPacket("udp", anyPort)
	check(t, err)
	defer silent.Close()
	c := Config{Dir: t.TempDir(), TLSDir: t.TempDir(), Listen: anyPort, Join: silent.LocalAddr().String()}
	_, err = netquic.CreateAuthority(c.TLSDir)
	check(t, err)
	ctx, cancel := context.WithTimeout(t.Context(), 200*time.Millisecond)
	defer cancel()
	if _, err := Open(ctx, c); !errors.Is(err, context.DeadlineExceeded) {
		t.Fatalf("got %v", err)
	}
	db, err := lsm.Open(c.Dir, lsm.Options{})
	check(t, err)
	check(t, db.Close())
}

func TestFailedHookReleasesNode(t *testing.T) {
	t.Parallel()
	failure, c := errors.New("no service"), Config{Dir: t.TempDir(), Listen: anyPort}
	addr := ""
	c.Hooks.Opened = func(_ context.Context, c Components) error {
		addr = c.Addr
		return failure
	}
	if _, err := Open(t.Context(), c); !errors.Is(err, failure) {
		t.Fatalf("got %v", err)
	}
	open(t, Config{Dir: c.Dir, Listen: addr})
}

// convert asks a running standalone node to become the first member of a cluster.
func convert(t *testing.T, s *Server) {
	t.Helper()
	conn, err := s.dial(s.Addr())
	check(t, err)
	admin := client.NewClient(conn, netquic.ErrInDoubt)
	defer admin.Close()
	_, err = admin.Convert(t.Context(), "n1", false)
	check(t, err)
}

// A conversion to a cluster calls the hooks again, while Run and the client keep working.
func TestConversionRepeatsHooks(t *testing.T) {
	t.Parallel()
	events := make(chan string, 6)
	kind := "standalone"
	s := open(t, Config{Dir: t.TempDir(), Listen: anyPort, Hooks: Hooks{
		Opened: func(_ context.Context, c Components) error {
			if c.Cluster != nil {
				kind = "member"
			}
			return nil
		},
		Serving:  func() { events <- "start " + kind },
		Draining: func(context.Context) { events <- "drain " + kind },
		Closing:  func() error { events <- "close " + kind; return nil },
	}})
	ran := start(t, s)
	expect := func(want ...string) {
		t.Helper()
		var got []string
		for range want {
			got = append(got, <-events)
		}
		if !slices.Equal(got, want) {
			t.Fatalf("got %q, want %q", got, want)
		}
	}
	put(t, s, "k")
	convert(t, s)
	expect("start standalone", "drain standalone", "close standalone", "start member")
	wantKey(t, s, "k")
	check(t, errors.Join(s.Close(), <-ran))
	expect("drain member", "close member")
}

func TestNodeKeepsABallast(t *testing.T) {
	dir := t.TempDir()
	s := open(t, Config{Dir: dir, Listen: anyPort})
	if s.db.Disk().CapacityBytes == 0 {
		t.Skip("the file system does not report its size")
	}
	_, err := os.Stat(filepath.Join(dir, "reserve-ballast"))
	check(t, err)
}
