package connect_test

import (
	"context"
	"fmt"
	"log"
	"os"

	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/netquic"
	"kvd/replication/client"
	"kvd/replication/connect"
	"kvd/replication/node"
)

func ExampleDial() {
	url, stop := startStandalone() // kvd://127.0.0.1:PORT?pin=sha256:...
	defer stop()
	ctx := context.Background()

	c, err := connect.Dial(ctx, url)
	check(err)
	defer c.Close()
	_, err = c.Put(ctx, []byte("greeting"), []byte("hello"), client.WriteOptions{})
	check(err)
	values, err := c.Get(ctx, []byte("greeting"), client.ReadOptions{})
	fmt.Printf("%s %v\n", values.All, err)
	visits, err := c.Add(ctx, []byte("atomic/visits"), 1, client.WriteOptions{})
	fmt.Println(visits, err)
	// Output:
	// [hello] <nil>
	// 1 <nil>
}

// startStandalone runs a standalone node with an in-memory database on a loopback port.
func startStandalone() (url string, stop func()) {
	dir, err := os.MkdirTemp("", "kvd-example")
	check(err)
	defer os.RemoveAll(dir)
	identity, err := netquic.EnsureIdentity(dir)
	check(err)
	db, err := lsm.Open("/db", lsm.Options{FS: vfs.NewMem()})
	check(err)
	check(node.InitStandalone(db))
	server, err := netquic.Listen("127.0.0.1:0", netquic.Options{Identity: identity})
	check(err)
	ctx, cancel := context.WithCancel(context.Background())
	served := make(chan error)
	go func() { served <- server.Serve(ctx, node.New(db, node.Options{})) }()
	return fmt.Sprintf("kvd://%s?pin=%s", server.Addr(), identity.Pin()), func() {
		cancel()
		check(<-served)
		check(db.Close())
	}
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
