package main

import (
	"errors"
	"slices"

	"kvd/lsm/kv"
)

// A node may serve an application, whose keys can look like those of a workload. All keys that
// kvbench reads and writes on a node therefore have one of these prefixes.
const (
	keyPrefix    = "kvbench/"
	atomicPrefix = "atomic/" + keyPrefix // for the workloads that need a linearizable bucket
)

// keysEnd is the upper bound of a scan on a node.
var keysEnd = kv.AppendPrefixEnd(nil, []byte(keyPrefix))

func remoteKey(key []byte) []byte { return slices.Concat([]byte(keyPrefix), key) }
func atomicKey(key []byte) []byte { return slices.Concat([]byte(atomicPrefix), key) }

// errStopScan stops a scan when the runner's callback returns false.
var errStopScan = errors.New("enough")

// remoteScan passes the pairs of a scan on a node to the runner, without the prefix.
type remoteScan struct {
	fn   func(key, value []byte) bool
	seen int
}

func (s *remoteScan) visit(key, value []byte) error {
	s.seen++
	if !s.fn(key[len(keyPrefix):], value) {
		return errStopScan
	}
	return nil
}

// result returns what bench.Target.Scan returns for a scan that has ended with err.
func (s *remoteScan) result(err error) (int, error) {
	if errors.Is(err, errStopScan) {
		err = nil
	}
	return s.seen, err
}
