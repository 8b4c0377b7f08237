// Package limits tests real kvd processes whose memory, file descriptors and disk are limited
// by the operating system. It has only tests. They need Linux and KVD_TEST_SYSTEM=1, and root to
// apply all limits.
//
// Each node has a memory cgroup of 256 MiB, 256 file descriptors and an ext4 volume of 512 MiB. A
// test logs SKIPPED for each limit that it cannot apply. Without a cgroup, it passes --memory and
// checks the peak RSS. The tests take all processors and measure wall-clock time, so run nothing
// beside them.
//
// TestExhaustion derives the largest legal requests from the command and route tables of every
// protocol. 200 fast and 200 slow clients send each of them once and then repeat the large ones in
// random order, so a longer load covers more. No node may die, and kvd status and /livez must
// respond throughout. Each request must get a result, a timeout or an error that names a shortage,
// and only slow and idle clients may be disconnected. Every protocol must work again within 10 s
// after the load, and no acknowledged write may be lost.
//
// TestSmallestNode checks the same on a node with 128 MiB, with single values of 8 MiB and then 16
// clients with values of 2 MiB.
//
// TestRequestLimits sends the largest legal input of each limit of a request, and one beyond it.
// That must be refused within a second, name the limit, and leave the node serving.
//
// TestIdlePools fills a node with idle connections, which must all be served when they become
// active at once.
//
// TestCacheOnASmallVolume writes more to a cache bucket than its volume holds. No write may fail,
// and the other buckets must keep their keys. TestCacheHitRate compares the hit rate with that of
// Redis.
//
// In this directory:
//
//	export KVD_TEST_SYSTEM=1
//	go test -timeout 30m
//	go test -v -run Exhaustion/cluster/redis -kinds 'hgetall|mget' -load 1m
//	go test -v -run Exhaustion/standalone/http -profiles DIR   # heap profiles at the peak
//	go test -v -run CacheOnASmallVolume -cache-volume 500MB -cache-turns 2 -timeout 1h
//	go test -v -run CacheOnASmallVolume -cache-volume 500MB -cache-other 45 -timeout 1h
//	go test -v -run CacheHitRate -redis-server $(which redis-server)
package limits
