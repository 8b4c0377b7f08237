package main

import (
	"context"
	"fmt"
	"net"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/net/dns/dnsmessage"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvprove/testaddr"
	"kvd/cmd/kvprove/testform"
)

// startNameServer installs a DNS server for this process. It returns NXDOMAIN until known is set,
// and then resolves every name to 127.0.0.1.
func startNameServer(t *testing.T) (known *atomic.Bool) {
	t.Helper()
	socket, err := net.ListenUDP("udp", &net.UDPAddr{IP: net.IPv4(127, 0, 0, 1)})
	if err != nil {
		t.Fatal(err)
	}
	before := net.DefaultResolver
	net.DefaultResolver = &net.Resolver{PreferGo: true,
		Dial: func(context.Context, string, string) (net.Conn, error) {
			return net.DialUDP("udp", nil, socket.LocalAddr().(*net.UDPAddr))
		}}
	t.Cleanup(func() {
		net.DefaultResolver = before
		_ = socket.Close()
	})
	known = new(atomic.Bool)
	go func() {
		packet := make([]byte, 512)
		for {
			n, from, err := socket.ReadFromUDP(packet)
			if err != nil {
				return
			}
			var m dnsmessage.Message
			if m.Unpack(packet[:n]) != nil || len(m.Questions) != 1 {
				continue
			}
			m.Response, m.Additionals = true, nil
			q := m.Questions[0]
			if !known.Load() {
				m.RCode = dnsmessage.RCodeNameError
			} else if q.Type == dnsmessage.TypeA {
				m.Answers = []dnsmessage.Resource{{
					Header: dnsmessage.ResourceHeader{Name: q.Name, Type: q.Type, Class: q.Class},
					Body:   &dnsmessage.AResource{A: [4]byte{127, 0, 0, 1}}}}
			}
			if response, err := m.Pack(); err == nil {
				_, _ = socket.WriteToUDP(response, from) // the resolver retries
			}
		}
	}()
	return known
}

// TestHostNamesResolveLate covers containers whose DNS names appear shortly after their processes
// start. Nodes must wait for their own and each other's names, and clients for those of the nodes.
func TestHostNamesResolveLate(t *testing.T) {
	testform.Slow(t)
	known := startNameServer(t)
	dir := t.TempDir()
	t.Setenv("KVD_TLS", filepath.Join(dir, "tls"))
	if code, _, _ := runInProcess(t, "cert", "init"); code != cli.ExitOK {
		t.Fatal(code)
	}
	var addrs []string
	for i := range 2 {
		_, port, _ := net.SplitHostPort(testaddr.Free())
		addrs = append(addrs, fmt.Sprintf("node%d.test:%s", i+1, port))
	}
	put := make(chan int, 1)
	go func() {
		code, _, _ := runInProcess(t, "put", "k", "v", "--w", "ALL", "--addr", addrs[0],
			"--timeout", "60s")
		put <- code
	}()
	time.AfterFunc(500*time.Millisecond, func() { known.Store(true) })
	var nodes sync.WaitGroup
	for i := range addrs {
		id := fmt.Sprintf("n%d", i+1)
		nodes.Go(func() {
			serveInProcess(t, "--id", id, "--cluster", "n1="+addrs[0]+",n2="+addrs[1],
				"--insecure-any-client", "--data", filepath.Join(dir, id))
		})
	}
	nodes.Wait()
	if code := <-put; code != cli.ExitOK {
		t.Errorf("put exited with %d", code)
	}
}
