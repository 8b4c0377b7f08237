package client_test

import (
	"context"
	"fmt"
	"log"

	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/replication/client"
	"kvd/replication/node"
)

// inProcess is a Caller that invokes a node directly. To use a network, pass a netquic.Client.
type inProcess struct{ *node.Node }

func (inProcess) Close() error { return nil }

func Example() {
	c, stop := connectInProcess() // a program calls connect.Dial instead
	defer stop()
	ctx, key := context.Background(), []byte("greeting")

	if _, err := c.Put(ctx, key, []byte("hello"), client.WriteOptions{}); err != nil {
		log.Fatal(err)
	}
	seen, err := c.Get(ctx, key, client.ReadOptions{})
	fmt.Printf("%s %v\n", seen.All, err)

	// With the context of the read, a value that another client has written since then survives.
	if _, err := c.Delete(ctx, key, client.WriteOptions{Context: seen.Context}); err != nil {
		log.Fatal(err)
	}
	seen, err = c.Get(ctx, key, client.ReadOptions{})
	fmt.Printf("%s %v\n", seen.All, err)
	// Output:
	// [hello] <nil>
	// [] <nil>
}

// connectInProcess returns the client of a standalone node with an in-memory database.
func connectInProcess() (c *client.ClusterClient, stop func()) {
	db, err := lsm.Open("/db", lsm.Options{FS: vfs.NewMem()})
	if err == nil {
		err = node.InitStandalone(db)
	}
	if err != nil {
		log.Fatal(err)
	}
	node := inProcess{node.New(db, node.Options{})}
	c = client.NewClusterClient([]string{"node"}, func(string) (client.Caller, error) { return node, nil }, nil)
	return c, func() { _, _ = c.Close(), db.Close() }
}

func ExampleClient() {
	db, err := lsm.Open("/db", lsm.Options{FS: vfs.NewMem()})
	if err != nil {
		log.Fatal(err)
	}
	defer db.Close()
	c := client.NewClient(inProcess{node.New(db, node.Options{})}, nil)
	ctx := context.Background()
	if err := c.Put(ctx, []byte("greeting"), []byte("hello"), client.Sync); err != nil {
		log.Fatal(err)
	}
	value, err := c.Get(ctx, []byte("greeting"), nil)
	fmt.Printf("%s %v\n", value, err)
	// Output: hello <nil>
}
