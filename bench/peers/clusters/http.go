package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"net/http"

	"kvd/bench/peers/clusters/driver"

	"kvd/cmd/kvprove/testaddr"
)

// measureHTTP sends GETs and PUTs to the HTTP front end of one of three nodes.
func measureHTTP(ctx context.Context, t *turn) error {
	// The reads come first, because Garage keeps every value that is written without a causality
	// token, and then refuses to return a single one.
	measure := func(p *peer) error { return t.closedLoops(p, peerNodes, []string{"get", "put"}) }
	if t.build == nil {
		return t.withPeer(ctx, measure)
	}
	addr := testaddr.Free()
	l := layout{nodes: peerNodes, frontEnds: [][]string{{"--http", addr}}}
	return t.withCluster(ctx, l, func(c *cluster) error {
		return measure(&peer{c.group, newHTTPTarget(c.group, "http://"+addr+"/v1/kv/%s")})
	})
}

var errHTTPNotFound = errors.New("404 Not Found")

type httpTarget struct {
	driver.PointTarget
	transport *http.Transport
	url       string                    // a format for the key
	sign      func(*http.Request) error // may be nil
}

func newHTTPTarget(g *group, url string) httpTarget {
	transport := &http.Transport{MaxIdleConnsPerHost: math.MaxInt}
	g.cleanups = append(g.cleanups, transport.CloseIdleConnections)
	return httpTarget{transport: transport, url: url}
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
	request, err := http.NewRequest(method, fmt.Sprintf(h.url, key), bytes.NewReader(body))
	if err == nil && h.sign != nil {
		err = h.sign(request)
	}
	if err != nil {
		return nil, err
	}

	response, err := h.transport.RoundTrip(request)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()

	body, err = io.ReadAll(response.Body)
	if response.StatusCode == http.StatusNotFound {
		return nil, errHTTPNotFound
	}
	if response.StatusCode >= http.StatusBadRequest {
		return nil, fmt.Errorf("%s: %s", response.Status, body)
	}
	return body, err
}
