package server_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"time"

	"kvd/replication/client"
	"kvd/replication/server"
)

// A standalone node needs only a data directory.
func Example_standalone() {
	ctx := context.Background()
	dir := must(os.MkdirTemp("", "kvd"))
	defer os.RemoveAll(dir)

	node := must(server.Open(ctx, server.Config{Dir: dir, Listen: "127.0.0.1:0"}))
	defer node.Close()
	go node.Run(ctx)

	must(node.Client().Put(ctx, []byte("greeting"), []byte("hello"), client.WriteOptions{}))
	values := must(node.Client().Get(ctx, []byte("greeting"), client.ReadOptions{}))
	fmt.Printf("%s\n", values.All[0])
	// Output: hello
}

// A transaction moves money between two accounts. The checks make it fail if another client has
// changed either account since the read; the error then has the current balances.
func Example_transaction() {
	ctx := context.Background()
	dir := must(os.MkdirTemp("", "kvd"))
	defer os.RemoveAll(dir)
	node := must(server.Open(ctx, server.Config{Dir: dir, Listen: "127.0.0.1:0"}))
	defer node.Close()
	go node.Run(ctx)
	c := node.Client()

	from, to := []byte("atomic/alice"), []byte("atomic/bob")
	must(c.Add(ctx, from, 100, client.WriteOptions{}))
	plus := func(account client.KeyState, amount int) []byte {
		balance, _ := strconv.Atoi(string(account.Value)) // 0 if the key has no value
		return []byte(strconv.Itoa(balance + amount))
	}

	both := [][]byte{from, to}
	accounts := must(c.Transact(ctx, client.Txn{Reads: both})).Reads
	for {
		_, err := c.Transact(ctx, client.Txn{
			Checks: []client.Check{
				{Key: from, If: client.IfVersion(accounts[0].Version)},
				{Key: to, If: client.IfVersion(accounts[1].Version)},
			},
			Reads: both,
			Writes: []client.TxnWrite{
				{Key: from, Value: plus(accounts[0], -30)},
				{Key: to, Value: plus(accounts[1], +30)},
			},
		})
		if err == nil {
			break
		}
		conflict, ok := errors.AsType[*client.CheckError](err)
		if !ok {
			log.Panic(err)
		}
		accounts = conflict.Reads
	}

	accounts = must(c.Transact(ctx, client.Txn{Reads: both})).Reads
	fmt.Printf("alice %s, bob %s\n", accounts[0].Value, accounts[1].Value)
	// Output: alice 70, bob 30
}

// Three embedded nodes form a cluster and serve a counter. The first node bootstraps the cluster
// and creates its certificate authority; the other two join it.
func Example_cluster() {
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Minute)
	defer cancel()
	dir := must(os.MkdirTemp("", "kvd"))
	defer os.RemoveAll(dir)

	var nodes []*server.Server
	join := ""
	for _, id := range []string{"n1", "n2", "n3"} {
		node := must(server.Open(ctx, server.Config{
			ID:     id,
			Dir:    filepath.Join(dir, id),
			TLSDir: filepath.Join(dir, "tls"),
			Listen: "127.0.0.1:0",
			Join:   join,
		}))
		defer node.Close()
		go node.Run(ctx)
		nodes, join = append(nodes, node), node.Addr()
	}
	awaitRebalancing(ctx, nodes[0].Client(), len(nodes))

	// The bucket "atomic" of a new cluster is linearizable.
	for _, node := range nodes {
		visits := must(node.Client().Add(ctx, []byte("atomic/visits"), 1, client.WriteOptions{}))
		fmt.Println(node.Status().Cluster.Self, "counted visit", visits)
	}
	// Output:
	// n1 counted visit 1
	// n2 counted visit 2
	// n3 counted visit 3
}

// awaitRebalancing polls until the cluster has n full members and no partition is moving. A cluster
// serves requests during rebalancing too, but has fewer replicas until it is complete.
func awaitRebalancing(ctx context.Context, c *client.ClusterClient, n int) {
	isNotFull := func(m client.MemberState) bool { return m.State != "full" }
	for ctx.Err() == nil {
		m, err := c.Members(ctx, nil, false)
		if err == nil && len(m.Members) == n && m.Progress.Partitions == 0 &&
			!slices.ContainsFunc(m.Members, isNotFull) {
			return
		}
		time.Sleep(50 * time.Millisecond)
	}
	log.Panic(ctx.Err())
}

func must[T any](v T, err error) T {
	if err != nil {
		log.Panic(err)
	}
	return v
}
