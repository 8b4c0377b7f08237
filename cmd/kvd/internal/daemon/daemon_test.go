package daemon

import (
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"syscall"
	"testing"

	"kvd/cmd/kvd/internal/cli"
	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/replication/node"
	"kvd/replication/server"
)

// A node that cannot bind one of its TCP ports must fail before it joins. Otherwise the cluster
// would keep a member that is down.
func TestPortConflictPreventsJoin(t *testing.T) {
	for name, usePort := range map[string]func(s *serveSettings, used net.Listener){
		"admin": func(s *serveSettings, used net.Listener) {
			s.admin, s.Listen = "", fmt.Sprintf("127.0.0.1:%d", used.Addr().(*net.TCPAddr).Port-1)
		},
		"http":  func(s *serveSettings, used net.Listener) { s.http.addr = used.Addr().String() },
		"redis": func(s *serveSettings, used net.Listener) { s.redis.addr = used.Addr().String() },
		"two front ends": func(s *serveSettings, used net.Listener) {
			s.redis.addr, s.memcached.addr = used.Addr().String(), used.Addr().String()
			used.Close()
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := server.Config{ID: "n1", Dir: t.TempDir(), TLSDir: t.TempDir(), Listen: "127.0.0.1:0"}
			seed, err := server.Open(t.Context(), c)
			if err != nil {
				t.Fatal(err)
			}
			defer seed.Close()
			go seed.Run(t.Context())
			used, err := net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)})
			if err != nil {
				t.Fatal(err)
			}
			defer used.Close()

			c.ID, c.Dir, c.Join = "n2", t.TempDir(), seed.Addr()
			s := serveSettings{Config: c, isMember: true, admin: "off", logLevel: "error",
				http: httpSettings{addr: "off", isSet: true}, tier: TierSettings{URL: "off"},
				redis: tcpSettings{addr: "off"}, memcached: tcpSettings{addr: "off"}}
			usePort(&s, used)
			err = serve(t.Context(), &cli.Env{Stderr: io.Discard}, s, slog.New(slog.DiscardHandler))
			if !errors.Is(err, syscall.EADDRINUSE) {
				t.Fatalf("got %v, want EADDRINUSE", err)
			}
			if members := seed.Status().Cluster.Members; len(members) != 1 {
				t.Errorf("the cluster has %d members, want 1", len(members))
			}
		})
	}
}

func TestStandaloneNodeWarnsOfUnsuitableBucket(t *testing.T) {
	for _, c := range []struct {
		bucket          string
		isLegacy, warns bool
	}{{"atomic", false, false}, {"cache", false, true}, {"atomic", true, false}} {
		db, err := lsm.Open("/db", lsm.Options{FS: vfs.NewMem()})
		if err == nil && !c.isLegacy {
			err = node.InitStandalone(db)
		}
		if err != nil {
			t.Fatal(err)
		}
		defer db.Close()
		s := serveSettings{redis: tcpSettings{bucket: c.bucket}, memcached: tcpSettings{addr: "off"}}
		node := node.New(db, node.Options{})
		notice := s.startupNotice(server.Components{Node: node}, slog.New(slog.DiscardHandler))
		if (notice != "") != c.warns {
			t.Errorf("%+v: the notice is %q", c, notice)
		}
	}
}
