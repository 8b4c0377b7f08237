package main

import (
	"cmp"
	"context"
	"net"
	"slices"

	"kvd/cmd/kvprove/testaddr"
)

// withRedisCluster starts three primaries with one replica each, calls use, and removes them.
func withRedisCluster(ctx context.Context, use func(*redisService) error) error {
	g, err := newGroup(ctx)
	if err != nil {
		return err
	}
	defer g.close()
	s, err := startRedisCluster(g)
	if err == nil {
		err = use(s)
	}
	return cmp.Or(context.Cause(g.ctx), err)
}

func startRedisCluster(g *group) (*redisService, error) {
	var addrs []string
	for range 2 * peerNodes {
		addr := testaddr.Free()
		_, busPort, _ := net.SplitHostPort(testaddr.Free())
		// The timeout is that of the cluster tutorial, a third of the default.
		err := startRedisServer(g, addr, "--cluster-enabled", "yes", "--cluster-port", busPort,
			"--cluster-node-timeout", "5000")
		if err != nil {
			return nil, err
		}
		addrs = append(addrs, addr)
	}

	s := &redisService{group: g, primaryOf: redisPrimaryOf, awaitsReplica: true}
	for _, addr := range addrs[:peerNodes] {
		s.primaries = append(s.primaries, newRedisClient(g, addr))
	}

	create := slices.Concat([]string{"--cluster", "create"}, addrs,
		[]string{"--cluster-replicas", "1", "--cluster-yes"})
	return s, retry(g.ctx, func() error {
		_, err := output(g.ctx, g.dir, "redis-cli", create...)
		return err
	})
}

// redisPrimaryOf returns the primary to which redis-cli has assigned the hash slot of a key. The
// slot is the key's CRC-16/XMODEM modulo 16,384. A wrong result would cause a MOVED error.
func redisPrimaryOf(key []byte) int {
	crc := uint16(0)
	for _, b := range key {
		crc ^= uint16(b) << 8
		for range 8 {
			crc = crc<<1 ^ crc>>15*0x1021
		}
	}
	lastSlots := []uint16{5460, 10922, 16383}
	primary, _ := slices.BinarySearch(lastSlots, crc%16384)
	return primary
}
