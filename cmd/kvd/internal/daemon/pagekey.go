package daemon

import (
	"bytes"
	"context"
	"fmt"
	"strconv"
	"strings"
	"time"

	"kvd/cmd/kvd/internal/display"
	"kvd/cmd/kvd/internal/page"
	"kvd/lsm/budget"
	"kvd/replication/access"
	"kvd/replication/client"
	"kvd/replication/cluster"
	"kvd/replication/node"
	"kvd/replication/wire"
)

// The web page on the admin port has a form that looks up one key. This file provides its result:
// the values of the key and, in a cluster, what each replica stores.

// key looks up a key for the page. It requires the viewer's right to read the key. Without users,
// it includes the values only if the HTTP front end would serve them without authentication.
func (m *monitor) key(ctx context.Context, typed string) page.Key {
	key := parsePrinted(typed)
	k := page.Key{Name: display.Printable(key)}
	n := m.node.Load()
	if n == nil {
		k.Error = "the node is still opening its database"
		return k
	}

	showsValues := n.guard.Enabled() || (n.http != nil && n.http.IsOpen())
	if err := access.FromContext(ctx).Allow(access.Read, key); err != nil {
		k.Error = err.Error()
		return k
	}

	ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()

	// The values are charged to the node's memory budget for requests, like those of any read.
	account := n.requests.NewAccount(nil)
	defer account.Close()

	ctx = budget.WithLease(ctx, account.NewLease())
	store := n.store()
	defer store.Close()

	v, err := store.Get(ctx, key, client.ReadOptions{})
	if err != nil {
		k.Error = err.Error()
	}

	for i, data := range v.All {
		x := page.Value{Bytes: len(data)}
		if showsValues {
			x.Data = bytes.Clone(data[:min(len(data), page.PreviewBytes)])
		}
		if v.Expires != nil {
			x.Expires = v.Expires[i]
		}
		k.Values = append(k.Values, x)
	}

	k.IsHidden = !showsValues
	if n.cluster != nil {
		n.explainOn(ctx, key, &k)
	}
	return k
}

// explainOn adds the key's partition and the state of each replica to k.
func (n *servedNode) explainOn(ctx context.Context, key []byte, k *page.Key) {
	c := n.client()
	defer c.Close()

	x, err := c.Explain(ctx, key)
	if err != nil {
		k.Error = err.Error()
		return
	}

	k.Where = fmt.Sprintf("Partition %d, bucket policy %s. Reason for this result: %s.",
		x.Partition, x.Bucket, x.WinnerWhy)
	for i := range x.Replicas {
		r := &x.Replicas[i]
		k.Copies = append(k.Copies, page.Copy{Node: string(r.Node), IsOwner: r.Owner,
			State: r.State, Has: describeReplica(r)})
	}
}

// describeReplica says what a node stores for a key, or why that is unknown.
func describeReplica(r *wire.ReplicaHas) string {
	switch {
	case r.Response == "none" && r.State == "down": // "none": the node has not responded
		return "down"
	case r.Response == "none":
		return "no response"
	case r.Response == "failed":
		return "read failed"
	case r.Response == "nothing": // the node has responded, and has no object for the key
		return "not stored"
	case len(r.Siblings) == 0: // it has an object without values
		return "no value"
	}

	var writes []string
	for i := range r.Siblings {
		writes = append(writes, describeWrite(&r.Siblings[i]))
	}
	return strings.Join(writes, "; ")
}

// describeWrite describes a stored value: its size, and its version or write time.
func describeWrite(x *wire.ExplainedItem) string {
	what := display.Bytes(int64(x.Bytes))
	if x.Tombstone {
		what = "deleted"
	}
	if x.Version > 0 {
		return fmt.Sprintf("%s, version %d", what, x.Version)
	}
	at, err := time.Parse(time.RFC3339, x.Written)
	if err != nil {
		return what
	}
	return what + ", " + at.Format("2006-01-02 15:04:05 UTC")
}

// client returns an in-process client of the node.
func (n *servedNode) client() *client.ClusterClient {
	here := func(string) (client.Caller, error) {
		if n.cluster == nil {
			return standaloneCaller{n.node}, nil
		}
		return cluster.LocalCaller{Cluster: n.cluster}, nil
	}
	// The address is a placeholder, because the dial function ignores it.
	return client.NewClusterClient([]string{"here"}, here, nil)
}

// standaloneCaller is a client.Caller that calls a standalone node directly. Closing the client
// must leave the node open.
type standaloneCaller struct{ *node.Node }

func (standaloneCaller) Close() error { return nil }

// parsePrinted parses a key that is either literal or quoted as by display.Printable.
func parsePrinted(text string) []byte {
	if inner, err := strconv.Unquote(text); err == nil && text[0] == '"' {
		return []byte(inner)
	}
	return []byte(text)
}
