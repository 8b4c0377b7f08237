package collection

import (
	"bytes"
	"encoding/binary"

	"kvd/cmd/kvd/internal/frontend"
)

// A sliding-window limiter removes the oldest members of a sorted set and adds one with every
// request. The functions in this file make those changes without building a slice of all members.

// RemoveScores removes the members of an encoded sorted set whose scores are in a range. It
// returns the new stored value, unless it has removed all members or none. place reports whether a
// score is below (-1), in (0) or above (+1) the range.
func RemoveScores(content []byte, place func(score float64) int) (value []byte, removed int,
	err error) {
	n, encoded, err := cutCount(content)
	if err != nil {
		return nil, 0, err
	}
	before, after := 0, 0 // the offsets between which members are removed
	for range n {
		m, size := firstMember(encoded[after:])
		if size == 0 {
			return nil, 0, ErrCorrupt
		}
		at := place(m.Score)
		if at > 0 {
			break
		}
		if after += size; at < 0 {
			before = after
		} else {
			removed++
		}
	}
	if removed == 0 || removed == n {
		return nil, removed, nil
	}
	value, err = splice(n-removed, encoded[:before], nil, encoded[after:])
	return value, removed, err
}

// Insert returns the stored value of an encoded sorted set with one more member, or nil if that
// has a member of the same name.
func Insert(content []byte, m Member) ([]byte, error) {
	n, encoded, err := cutCount(content)
	if err != nil {
		return nil, err
	}
	at := 0   // the end of the last member that precedes m
	read := 0 // the end of the last member that has been read
	for range n {
		other, size := firstMember(encoded[read:])
		switch {
		case size == 0:
			return nil, ErrCorrupt
		case bytes.Equal(other.Name, m.Name):
			return nil, nil
		}
		// The comparison of the scores saves a call for nearly all members.
		if read += size; other.Score < m.Score || compare(other, m) < 0 {
			at = read
		}
	}
	if read < len(encoded) {
		return nil, ErrCorrupt
	}
	return splice(n+1, encoded[:at], appendMember(nil, m), encoded[at:])
}

// splice returns the stored value of a sorted set whose n members are encoded in three parts.
func splice(n int, first, middle, last []byte) ([]byte, error) {
	head := binary.AppendUvarint(frontend.HeadOf(frontend.SortedSetType), uint64(n))
	value := bytes.Join([][]byte{head, first, middle, last}, nil) // unlike make, it clears nothing
	if len(value) > MaxBytes {
		return nil, ErrTooLarge
	}
	return value, nil
}
