package ring

import (
	"errors"
	"fmt"
	"strconv"
	"strings"
)

// Level is a consistency level: the number of replicas that must respond to a read (R) or
// acknowledge a write (W). With a strict quorum, in which only owners count, a read sees every
// acknowledged write if R + W > N.
type Level uint8

// A Level from 1 to 254 is that number of replicas. The values are part of the wire format.
const (
	Quorum Level = 0 // more than half of the owners; the default
	One    Level = 1
	Two    Level = 2
	All    Level = 255
)

// LevelError reports a consistency level that needs more replicas than there are. The CLI,
// including released versions, selects a hint by the first two words of the message.
type LevelError struct {
	Level    Level
	Replicas int
}

func (e *LevelError) Error() string {
	const format = "replication: consistency level %v cannot be met with %d replicas" // wire value
	return fmt.Sprintf(format, e.Level, e.Replicas)
}

// Need returns the number of responses that the level requires from n replicas. It returns a
// [*LevelError] if that number exceeds n.
func (l Level) Need(n int) (int, error) {
	switch {
	case l == Quorum:
		return n/2 + 1, nil
	case l == All:
		return n, nil
	case int(l) > n:
		return 0, &LevelError{l, n}
	}
	return int(l), nil
}

func (l Level) String() string {
	switch l {
	case Quorum:
		return "QUORUM"
	case One:
		return "ONE"
	case Two:
		return "TWO"
	case All:
		return "ALL"
	}
	return strconv.Itoa(int(l))
}

var errLevel = errors.New("must be ONE, TWO, QUORUM, ALL or a number of replicas")

// ParseLevel parses the output of [Level.String], ignoring case.
func ParseLevel(s string) (Level, error) {
	switch strings.ToUpper(s) {
	case "ONE":
		return One, nil
	case "TWO":
		return Two, nil
	case "QUORUM":
		return Quorum, nil
	case "ALL":
		return All, nil
	}
	n, err := strconv.Atoi(s)
	if err != nil || n < 1 || n >= int(All) {
		return 0, errLevel
	}
	return Level(n), nil
}
