package standalone

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"time"

	"kvd/replication/wire"
)

// CheckConversion checks that the node can be converted to a cluster. It returns a *TooLargeError
// or a *SpaceError if it cannot.
func (s *Store) CheckConversion(ctx context.Context) error {
	if err := s.checkDiskSpace(s.diskBytes()); err != nil {
		return err
	}
	return s.findTooLarge(ctx)
}

// checkPair returns an error if a pair exceeds the size limits of a cluster.
func checkPair(key, value []byte) error {
	op := wire.Op{Kind: wire.KindWrite, Key: key, Value: value}
	return op.Check()
}

// TooLargeError means that a node cannot be converted to a cluster because some of its pairs exceed
// the size limits of a cluster.
type TooLargeError struct {
	Keys  [][]byte // the first few offending keys
	Pairs int      // the total number of offending pairs
}

func (e *TooLargeError) Error() string {
	return fmt.Sprintf("%d key-value pairs are too large for a cluster, which limits keys to %d "+
		"bytes and values to %d bytes", e.Pairs, wire.MaxObjectKeyBytes, wire.MaxObjectValueBytes)
}

const maxNamedKeys = 10

// findTooLarge scans all pairs, including expired ones, and returns a *TooLargeError if any exceed
// the size limits of a cluster.
func (s *Store) findTooLarge(ctx context.Context) error {
	var large TooLargeError
	const slice = time.Millisecond
	began := time.Now()
	it := s.IterAt(nil, nil, 0) // the time 0 includes expired values
	for it.Next() {
		if time.Since(began) > slice { // leave half of the time to client requests
			time.Sleep(slice)
			began = time.Now()
		}

		isLarge := checkPair(it.Key(), it.Value()) != nil
		for i := range it.values {
			isLarge = isLarge || checkPair(it.Key(), it.values[i].Value) != nil
		}

		if isLarge {
			large.Pairs++
			if large.Pairs <= maxNamedKeys {
				large.Keys = append(large.Keys, bytes.Clone(it.Key()))
			}
		}

		if ctx.Err() != nil {
			break
		}
	}

	if err := errors.Join(ctx.Err(), it.Close()); err != nil || large.Pairs == 0 {
		return err
	}
	return &large
}

// SpareDiskBytes is the disk space that a conversion leaves free, for compactions and for the
// writes that delete the copies after an abort.
const SpareDiskBytes = 250e6

// SpaceError means that there is not enough free disk space for a second copy of the data.
type SpaceError struct{ needed, free int64 }

func (e *SpaceError) Error() string {
	return fmt.Sprintf("converting to a cluster copies the node's data, which needs %d MB of "+
		"free disk space; only %d MB are free", e.needed/1e6, e.free/1e6)
}

// checkDiskSpace returns a *SpaceError if fewer than bytes plus SpareDiskBytes are free.
func (s *Store) checkDiskSpace(bytes int64) error {
	if s.free == nil {
		return nil
	}
	free, err := s.free()
	if needed := bytes + SpareDiskBytes; err == nil && free < needed {
		return &SpaceError{needed, free}
	}
	return nil // also if the free space is unknown
}

// diskBytes estimates the size of the database.
func (s *Store) diskBytes() int64 {
	m := s.db.Metrics()
	all := m.MemtableBytes + int64(m.ValueFiles.Bytes)
	for _, level := range m.Levels {
		all += int64(level.Bytes)
	}
	return all
}
