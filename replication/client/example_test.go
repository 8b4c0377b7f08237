package client_test

import (
	"context"
	"fmt"
	"log"

	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/replication"
	"kvd/replication/client"
)

// inProcess is a Caller that invokes a node directly. To use a network, pass a netquic.Client.
type inProcess struct{ *replication.Node }

func (inProcess) Close() error { return nil }

func ExampleClient() {
	db, err := lsm.Open("/db", lsm.Options{FS: vfs.NewMem()})
	if err != nil {
		log.Fatal(err)
	}
	defer db.Close()
	c := client.NewClient(inProcess{replication.NewNode(db, replication.NodeOptions{})}, nil)
	ctx := context.Background()
	if err := c.Put(ctx, []byte("greeting"), []byte("hello"), client.Sync); err != nil {
		log.Fatal(err)
	}
	value, err := c.Get(ctx, []byte("greeting"), nil)
	fmt.Printf("%s %v\n", value, err)
	// Output: hello <nil>
}
