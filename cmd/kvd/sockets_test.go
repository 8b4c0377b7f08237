package main

import (
	"context"
	"fmt"
	"net"
	"path/filepath"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/net/dns/dnsmessage"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/demo"
)

// nameServer answers for this process: every name is this machine, once they are known.
func nameServer(t *testing.T) (known *atomic.Bool) {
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
			if answer, err := m.Pack(); err == nil {
				_, _ = socket.WriteToUDP(answer, from) // who asks asks again
			}
		}
	}()
	return known
}

// Containers that are started together have names a moment later than processes. The nodes wait for
// their own and for each other's, and clients for those of the nodes.
func TestNamesAreKnownLate(t *testing.T) {
	known := nameServer(t)
	dir := t.TempDir()
	t.Setenv("KVD_TLS", filepath.Join(dir, "tls"))
	if code, _, _ := command(t, "cert", "init"); code != cli.ExitOK {
		t.Fatal(code)
	}
	ports, err := demo.FreePorts(2)
	if err != nil {
		t.Fatal(err)
	}
	var addrs []string
	for i, port := range ports {
		_, port, _ = net.SplitHostPort(port)
		addrs = append(addrs, fmt.Sprintf("node%d.test:%s", i+1, port))
	}
	put := make(chan int, 1)
	go func() {
		code, _, _ := command(t, "put", "k", "v", "--w", "ALL", "--addr", addrs[0],
			"--timeout", "60s")
		put <- code
	}()
	time.AfterFunc(500*time.Millisecond, func() { known.Store(true) })
	for i := range addrs {
		id := fmt.Sprintf("n%d", i+1)
		serveHere(t, "--id", id, "--cluster", "n1="+addrs[0]+",n2="+addrs[1],
			"--insecure-any-client", "--data", filepath.Join(dir, id))
	}
	if code := <-put; code != cli.ExitOK {
		t.Errorf("put ended with %d", code)
	}
}
