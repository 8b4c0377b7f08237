package systemtest

import (
	"fmt"
	"math/rand/v2"
	"os"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"kvd/replication/client"
)

// TestMirrorSpeed compares the rate of a mirror with the peak write rate of its source. Each phase
// takes -budget. Both clusters, the mirror and the writers share the processors of this machine.
//
//   - peak: 64 clients write new keys with 100-byte values, while the mirror is paused.
//   - catch-up: the mirror copies those keys, while the clients are idle.
//     These two phases run three times without a delay and at 80 ms, through the same proxies.
//   - steady: the clients write at half of the peak rate, and the mirror follows.
//   - overwrites: the clients keep changing 2,000 keys at a quarter of the peak rate.
func TestMirrorSpeed(t *testing.T) {
	systemTest(t)
	if *budget == 0 {
		t.Skip("a measurement; set -budget to the length of a phase, such as 5s")
	}
	for _, c := range []struct{ name, bucket string }{{"siblings", "app"}, {"linearizable", "atomic"}} {
		t.Run(c.name, func(t *testing.T) {
			s := &mirrorLoad{mirrorSites: newMirrorSites(t, 1, true, c.bucket), bucket: c.bucket}
			p := s.run(c.bucket)
			s.mustControl("wait", c.bucket)
			var peak float64
			for round := range 6 {
				roundTrip := time.Duration(round%2) * siteLatency
				p.kill() // its connections have adapted to the previous delay
				s.setLatency(roundTrip)
				p = s.run(c.bucket)
				peak = s.catchUp(p, roundTrip)
			}

			_, written := s.write(peak / 2)
			began := time.Now()
			s.awaitCopy()
			t.Logf("steady: %.0f writes/s offered, %.0f written; copied %.1fs after the last one", peak/2, written,
				time.Since(began).Seconds())

			s.distinctKeys = 2000
			_, written = s.write(peak / 4)
			t.Logf("overwrites: %.0f writes/s; the lag is %.1fs", written, s.mustControl("status", c.bucket).Lag)
		})
	}
}

type mirrorLoad struct {
	*mirrorSites
	bucket       string
	keys         atomic.Int64
	distinctKeys int64 // 0 means that all keys are new
}

// catchUp runs the first two phases, and returns the peak rate.
func (s *mirrorLoad) catchUp(p *mirrorProcess, roundTrip time.Duration) float64 {
	s.awaitCopy()
	p.signal(syscall.SIGSTOP)
	keys, peak := s.write(0)
	cost := s.measureCPU(p)
	p.signal(syscall.SIGCONT)
	began := time.Now()
	s.awaitCopy()
	s.t.Logf("round trip %v: peak %.0f writes/s; catch-up %.0f keys/s; CPU time per key: %s", roundTrip, peak,
		float64(keys)/time.Since(began).Seconds(), cost(keys))
	return peak
}

// measureCPU returns a function that describes the processor time since the call, for each key.
// Unlike a rate, that figure does not depend on what else the machine runs.
func (s *mirrorLoad) measureCPU(p *mirrorProcess) func(keys int64) string {
	read := func() (micros [4]int64) {
		for i, c := range []*chaosCluster{s.source, s.target} {
			for _, n := range c.nodes {
				micros[i] += s.cpuMicros(n.PID)
			}
		}
		micros[2], micros[3] = s.cpuMicros(p.Process.Pid), s.cpuMicros(os.Getpid())
		return micros
	}
	before := read()
	return func(keys int64) string {
		var parts []string
		for i, micros := range read() {
			name := []string{"source", "target", "mirror", "writers and link"}[i]
			parts = append(parts, fmt.Sprintf("%s %d µs", name, (micros-before[i])/keys))
		}
		return strings.Join(parts, ", ")
	}
}

func (s *mirrorLoad) cpuMicros(pid int) (micros int64) {
	stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	if err != nil {
		s.t.Fatal(err)
	}
	_, rest, _ := strings.Cut(string(stat), ") ")
	for _, field := range strings.Fields(rest)[11:13] { // user and system time, in 10 ms
		ticks, _ := strconv.ParseInt(field, 10, 64)
		micros += ticks * 10_000
	}
	return micros
}

// write writes for -budget, at the given rate or, with 0, as fast as possible.
func (s *mirrorLoad) write(rate float64) (keys int64, achieved float64) {
	first, began, value := s.keys.Load(), time.Now(), make([]byte, 100)
	var running sync.WaitGroup
	for range 64 {
		running.Go(func() {
			for time.Since(began) < *budget {
				n := s.keys.Add(1)
				if rate > 0 {
					time.Sleep(time.Duration(float64(n-first)/rate*float64(time.Second)) - time.Since(began))
				}
				if s.distinctKeys > 0 {
					n = rand.Int64N(s.distinctKeys)
				}
				key := fmt.Appendf(nil, "%s/%016d", s.bucket, n)
				if _, err := s.from.Put(s.t.Context(), key, value, client.WriteOptions{}); err != nil {
					s.t.Error(err)
					return
				}
			}
		})
	}
	running.Wait()
	keys = s.keys.Load() - first
	return keys, float64(keys) / time.Since(began).Seconds()
}

// awaitCopy waits until the recorded time has passed the present. That is up to a second after the
// last key has been copied, which counts against the mirror.
func (s *mirrorLoad) awaitCopy() {
	for now := time.Now(); s.mustControl("status", s.bucket).CompleteAt.Before(now); {
		if time.Since(now) > 5*time.Minute {
			s.t.Fatal("the mirror does not catch up")
		}
		time.Sleep(250 * time.Millisecond)
	}
}
