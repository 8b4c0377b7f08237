package collection

import (
	"bytes"
	"encoding/binary"
	"math"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/replication/fields"
)

// A sliding-window limiter removes the oldest members of a sorted set and adds one with every
// request. The functions in this file make those changes without building a slice of all members.

// RemoveScores removes the members of an encoded sorted set whose scores are in a range. It
// returns the new stored value, unless it has removed all members or none. place reports whether a
// score is below (-1), in (0) or above (+1) the range.
func RemoveScores(content []byte, place func(score float64) int) (value []byte, removed int,
	err error) {
	d := fields.Decoder{Rest: content}
	n := count(&d)
	all := d.Rest
	before, after := 0, 0 // the offsets in all between which members are removed
	for range n {
		at := place(readMember(&d).Score)
		if at > 0 {
			break
		}
		if after = len(all) - len(d.Rest); at < 0 {
			before = after
		} else {
			removed++
		}
	}
	switch {
	case d.Reason != "":
		return nil, 0, ErrCorrupt
	case removed == 0 || removed == n:
		return nil, removed, nil
	}
	value, err = begin(frontend.SortedSetType, n-removed, len(all)-(after-before))
	return append(append(value, all[:before]...), all[after:]...), removed, err
}

// Insert returns the stored value of an encoded sorted set with one more member, or nil if that
// has a member of the same name.
func Insert(content []byte, m Member) ([]byte, error) {
	d := fields.Decoder{Rest: content}
	n := count(&d)
	all := d.Rest
	at := 0 // the offset in all after the last member that precedes m
	for range n {
		other := readMember(&d)
		if bytes.Equal(other.Name, m.Name) {
			return nil, nil
		}
		if compare(other, m) < 0 {
			at = len(all) - len(d.Rest)
		}
	}
	if err := finish(&d); err != nil {
		return nil, err
	}
	value, err := begin(frontend.SortedSetType, n+1, len(all)+scoreBytes+fieldBytes(m.Name))
	if err != nil {
		return nil, err
	}
	return append(appendMember(append(value, all[:at]...), m), all[at:]...), nil
}

func readMember(d *fields.Decoder) Member {
	return Member{Score: math.Float64frombits(d.Fixed64()), Name: d.Field()}
}

// appendMember stores the score -0 as 0, as Redis does in a small sorted set.
func appendMember(b []byte, m Member) []byte {
	if m.Score == 0 {
		m.Score = 0
	}
	b = binary.LittleEndian.AppendUint64(b, math.Float64bits(m.Score))
	return fields.AppendField(b, m.Name)
}
