package main

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"net/http"
	"slices"

	"kvd/bench/peers/clusters/driver"

	"kvd/cmd/kvprove/testaddr"
)

// measureHTTP sends PUTs and GETs to the HTTP front end of one of three nodes.
func measureHTTP(ctx context.Context, t *turn) error {
	addr := testaddr.Free()
	l := layout{nodes: peerNodes, frontEnd: []string{"--http", addr}}
	return t.withCluster(ctx, l, func(c *cluster) error {
		transport := &http.Transport{MaxIdleConnsPerHost: slices.Max(t.callers)}
		defer transport.CloseIdleConnections()
		target := httpTarget{transport: transport, url: "http://" + addr + "/v1/kv/"}
		return t.closedLoops(&peer{c.group, target}, peerNodes, []string{"put", "get"})
	})
}

type httpTarget struct {
	driver.PointTarget
	transport *http.Transport
	url       string
}

func (h httpTarget) Put(key, value []byte) error {
	_, err := h.do(http.MethodPut, key, bytes.Clone(value))
	return err
}

// Get treats a missing key as an error, because all keys have been loaded.
func (h httpTarget) Get(dst, key []byte) ([]byte, bool, error) {
	value, err := h.do(http.MethodGet, key, nil)
	return append(dst, value...), err == nil, err
}

func (h httpTarget) do(method string, key, body []byte) ([]byte, error) {
	request, err := http.NewRequest(method, h.url+string(key), bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	response, err := h.transport.RoundTrip(request)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	body, err = io.ReadAll(response.Body)
	if response.StatusCode >= http.StatusBadRequest {
		return nil, fmt.Errorf("%s: %s", response.Status, body)
	}
	return body, err
}
