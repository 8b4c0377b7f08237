package systemtest

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"syscall"
	"testing"

	"kvd/cmd/kvprove/observed"
	"kvd/cmd/kvprove/testaddr"
	"kvd/replication/client"
)

// applicationBuckets has a bucket of each type, named after that type.
var applicationBuckets = []string{"siblings", "lww", "linearizable"}

// newApplicationCluster starts three nodes with all front ends, and waits until each of them can write to all
// replicas.
func newApplicationCluster(t *testing.T) *chaosCluster {
	t.Helper()
	c := emptyChaosCluster(t, drawSeed(t))
	var members []string
	for _, id := range []string{"n1", "n2", "n3"} {
		members = append(members, id+"="+c.add(id).Addr) // without the proxy, which only costs time here
	}
	for _, n := range c.nodes {
		n.clusterFlags = []string{"--cluster", strings.Join(members, ","),
			"--buckets", "atomic=linearizable,linearizable=linearizable,lww=lww",
			"--http", testaddr.Free(), // endpoints must still reach the node after a restart
			"--redis", "127.0.0.1:0", "--memcached", "127.0.0.1:0"}
	}
	c.bootstrap()
	for _, n := range c.nodes {
		through := c.clientThrough(n)
		c.retry(func() error {
			_, err := through.Put(t.Context(), []byte(n.ID), nil, client.WriteOptions{Level: client.All})
			return err
		})
	}
	// The replicas of a new cluster need all nodes before they can vote on linearizable writes.
	c.retry(func() error { return c.command("health") })
	return c
}

// clientThrough returns a client that reaches only n. An ordinary client sends all requests for a key to the same
// replica, whatever its seed address is.
func (c *chaosCluster) clientThrough(n *chaosNode) *client.ClusterClient {
	through := c.Client(func(string) string { return n.Addr }, n.Addr)
	c.t.Cleanup(func() { _ = through.Close() })
	return through
}

// endpoint sends requests with default options and without a causal context to one node.
type endpoint interface {
	// write deletes the key if value is observed.Deleted. An unknown outcome is client.ErrInDoubt.
	write(ctx context.Context, key, value string) error
	read(ctx context.Context, key string) ([]string, error)
}

// endpoints returns an endpoint for each node, by protocol.
func (c *chaosCluster) endpoints() map[string][]endpoint {
	pool := &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: 64}}
	c.t.Cleanup(pool.CloseIdleConnections)
	all := map[string][]endpoint{}
	for _, n := range c.nodes {
		all["http"] = append(all["http"], httpEndpoint{pool, n.Ready.HTTP})
		all["native"] = append(all["native"], nativeEndpoint{c.clientThrough(n)})
	}
	return all
}

type nativeEndpoint struct{ *client.ClusterClient }

func (e nativeEndpoint) write(ctx context.Context, key, value string) (err error) {
	if value == observed.Deleted {
		_, err = e.Delete(ctx, []byte(key), client.WriteOptions{})
	} else {
		_, err = e.Put(ctx, []byte(key), []byte(value), client.WriteOptions{})
	}
	return err
}

func (e nativeEndpoint) read(ctx context.Context, key string) (values []string, err error) {
	v, err := e.Get(ctx, []byte(key), client.ReadOptions{})
	for _, value := range v.All {
		values = append(values, string(value))
	}
	return values, err
}

type httpEndpoint struct {
	pool *http.Client
	url  string
}

func (e httpEndpoint) write(ctx context.Context, key, value string) error {
	method := http.MethodPut
	if value == observed.Deleted {
		method = http.MethodDelete
	}
	switch status, body, err := e.call(ctx, method, key, value); {
	case errors.Is(err, syscall.ECONNREFUSED):
		return err
	case err != nil, status == http.StatusGatewayTimeout:
		return errors.Join(client.ErrInDoubt, err)
	case status != http.StatusNoContent:
		return fmt.Errorf("status %d: %s", status, body)
	}
	return nil
}

func (e httpEndpoint) read(ctx context.Context, key string) ([]string, error) {
	status, body, err := e.call(ctx, http.MethodGet, key, "")
	switch {
	case err != nil, status == http.StatusNotFound:
		return nil, err
	case status == http.StatusOK:
		return []string{string(body)}, nil
	case status != http.StatusMultipleChoices:
		return nil, fmt.Errorf("status %d: %s", status, body)
	}
	var conflict struct {
		Value    string
		Siblings []struct{ Value string }
	}
	err = json.Unmarshal(body, &conflict)
	values := []string{conflict.Value}
	for _, sibling := range conflict.Siblings {
		values = append(values, sibling.Value)
	}
	return values, err
}

func (e httpEndpoint) call(ctx context.Context, method, key, value string) (status int, body []byte, err error) {
	req, err := http.NewRequestWithContext(ctx, method, e.url+"/v1/kv/"+key, strings.NewReader(value))
	if err != nil {
		return 0, nil, err
	}
	resp, err := e.pool.Do(req)
	if err != nil {
		return 0, nil, err
	}
	defer resp.Body.Close()
	body, err = io.ReadAll(resp.Body)
	return resp.StatusCode, body, err
}
