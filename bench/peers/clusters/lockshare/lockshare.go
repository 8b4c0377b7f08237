// Package lockshare attributes the samples of a CPU profile to the locks that were held. It finds
// the critical sections in the source code, so it needs no instrumentation and no list of locks.
// Time spent waiting for a lock does not count.
package lockshare

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"regexp"
	"strconv"
	"strings"
	"time"
)

// Sample is a call stack, outermost frame last, with its CPU time.
type Sample struct {
	Time  time.Duration
	Stack []Frame
}

// Frame is a position in a function.
type Frame struct {
	Function, File string
	Line           int
}

var traceLine = regexp.MustCompile(`^\s*(?:(\d\S*s)\s+)?(\S.*) (\S+):(\d+)(?: \(inline\))?$`)

// ParseTraces reads the output of "go tool pprof -traces -lines".
func ParseTraces(r io.Reader) (samples []Sample, err error) {
	lines, isInHeader := bufio.NewScanner(r), true
	for lines.Scan() {
		if strings.HasPrefix(lines.Text(), "-----") {
			isInHeader = false
		}
		m := traceLine.FindStringSubmatch(lines.Text())
		if isInHeader || m == nil {
			continue
		}
		if m[1] != "" {
			d, err := time.ParseDuration(m[1])
			if err != nil {
				return nil, fmt.Errorf("cannot read the profile: %w", err)
			}
			samples = append(samples, Sample{Time: d})
		}
		if line, _ := strconv.Atoi(m[4]); len(samples) > 0 {
			s := &samples[len(samples)-1]
			s.Stack = append(s.Stack, Frame{m[2], m[3], line})
		}
	}
	if len(samples) == 0 {
		return nil, errors.Join(errors.New("the profile has no samples"), lines.Err())
	}
	return samples, lines.Err()
}

// Shares returns the fraction of the CPU time under each lock. A lock is named after its package,
// type and field, and its share is the sum over all values of that type. locate returns the path of
// a frame's file or of an imported package, or "" if that is to be ignored.
func Shares(samples []Sample, locate func(file string) string) map[string]float64 {
	var total time.Duration
	for _, s := range samples {
		total += s.Time
	}
	code, shares := source{locate, map[string]*analysis{}}, map[string]float64{}
	for _, s := range samples {
		held := state{}
		for i := len(s.Stack) - 1; i >= 0; i-- {
			if path := locate(s.Stack[i].File); path != "" {
				held.apply(code.at(path, s.Stack[i].Line))
			}
		}
		for name, isHeld := range held {
			if isHeld {
				shares[name] += float64(s.Time) / float64(total)
			}
		}
	}
	return shares
}
