// Replicated measures writes that reach more than one node before they are acknowledged. It
// alternates between SET on a kvd cluster and SET followed by WAIT 1 on the Redis at $PRIMARY.
//
// The script ../redis-speed.sh starts it.
package main

import (
	"bufio"
	"fmt"
	"math/rand/v2"
	"net"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"kvd/bench/peers/clients"
)

const (
	callers = 50
	rounds  = 5
	length  = 3 * time.Second // duration of a round
)

func main() {
	for range rounds {
		measure("kvd, any of three nodes", clients.Cluster(), "", 1)
		measure("Redis, WAIT 1", []string{os.Getenv("PRIMARY")}, "WAIT 1 1000\r\n", 2)
	}
	clients.Finish()
}

// measure makes each caller write 100-byte values, one at a time. Each SET is pipelined with the
// commands in following, and answers is the total number of responses to expect.
func measure(what string, addresses []string, following string, answers int) {
	var mu sync.Mutex
	var all []time.Duration
	var failed error
	var wg sync.WaitGroup
	end := time.Now().Add(length)
	for i := range callers {
		wg.Go(func() {
			took, err := write(addresses[i%len(addresses)], following, answers, end)
			mu.Lock()
			defer mu.Unlock()
			if all = append(all, took...); err != nil {
				failed = err
			}
		})
	}
	wg.Wait()
	if failed != nil || len(all) == 0 {
		clients.Check(what, false, failed)
		return
	}
	slices.Sort(all)
	fmt.Printf("SET %-24s %6.0f/s  p50 %5.1f ms  p99 %5.1f ms\n", what,
		float64(len(all))/length.Seconds(), millis(all[len(all)/2]), millis(all[len(all)*99/100]))
}

func write(
	address, following string, answers int, end time.Time,
) (took []time.Duration, err error) {
	conn, err := net.Dial("tcp", address)
	if err != nil {
		return nil, err
	}
	defer conn.Close() // no unsent data remains
	in, value := bufio.NewReader(conn), strings.Repeat("v", 100)
	for began := time.Now(); began.Before(end); began = time.Now() {
		_, err := fmt.Fprintf(conn, "SET key:%d %s\r\n%s", rand.IntN(100_000), value, following)
		for i := range answers {
			line := ""
			if err == nil {
				line, err = in.ReadString('\n')
			}
			if err == nil && (i == 0 && line != "+OK\r\n" || i == 1 && line == ":0\r\n") {
				err = fmt.Errorf("%s responded with %q", address, line)
			}
		}
		if err != nil {
			return took, err
		}
		took = append(took, time.Since(began))
	}
	return took, nil
}

func millis(d time.Duration) float64 { return float64(d.Microseconds()) / 1000 }
