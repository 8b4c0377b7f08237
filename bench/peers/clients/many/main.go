// Many opens thousands of Redis connections to a standalone node. It measures the node's memory per
// idle connection, and checks that each of 1,000 busy connections receives all responses in order.
//
// The script ../run starts the node and this program.
package main

import (
	"bufio"
	"fmt"
	"net"
	"os"
	"runtime"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"kvd/bench/peers/clients"
)

const (
	idle  = 10_000
	busy  = 1000
	turns = 100 // per busy connection
)

func main() {
	conns := make([]*client, idle)
	before := 0.0
	for i := range conns {
		var err error
		conns[i], err = dial()
		if err != nil {
			clients.Check(fmt.Sprint("connects ", idle, " times"), false, i, " ", err)
			clients.Finish()
			return
		}
		if i == 0 {
			conns[0].do("DEL", "many")
			before = memory()
		}
	}
	each := (memory() - before) / idle
	clients.Check(fmt.Sprintf("%d idle connections, %.1f KiB of memory each", idle, each), true)

	var wrong atomic.Int64
	var wg sync.WaitGroup
	start := time.Now()
	for i, c := range conns[:busy] {
		wg.Go(func() {
			for n := range turns {
				v := fmt.Sprint(i, "-", n)
				if c.do("SET", fmt.Sprint("many:", i), v) != "+OK" ||
					c.do("GET", fmt.Sprint("many:", i)) != v || c.do("INCR", "many") == "" {
					wrong.Add(1)
				}
			}
		})
	}
	wg.Wait()
	took := time.Since(start).Seconds()
	sum := conns[0].do("GET", "many")
	clients.Check(fmt.Sprintf("%d busy ones, %.0f requests per second", busy, 3*busy*turns/took),
		wrong.Load() == 0 && sum == strconv.Itoa(busy*turns), wrong.Load(), " are wrong, ", sum)
	silent := 0
	for _, c := range conns {
		if c.do("PING") != "+PONG" {
			silent++
		}
	}
	clients.Check("all are there at the end", silent == 0, silent)
	runtime.KeepAlive(conns)
	clients.Finish()
}

// client is a connection that sends one command at a time.
type client struct {
	net.Conn
	in *bufio.Reader
}

func dial() (*client, error) {
	conn, err := net.Dial("tcp", os.Getenv("ONE"))
	if err != nil {
		return nil, err
	}
	c := &client{conn, bufio.NewReaderSize(conn, 128)}
	if said := c.do("PING"); said != "+PONG" {
		return nil, fmt.Errorf("is told %q", said)
	}
	return c, nil
}

// do sends a command and returns the response, or "" if there is none.
func (c *client) do(args ...string) string {
	_ = c.SetDeadline(time.Now().Add(time.Minute))
	if _, err := c.Write([]byte(strings.Join(args, " ") + "\r\n")); err != nil {
		return ""
	}
	line, err := c.in.ReadString('\n')
	if err == nil && line[0] == '$' && line != "$-1\r\n" {
		line, err = c.in.ReadString('\n')
	}
	if err != nil {
		return ""
	}
	return strings.TrimSuffix(line, "\r\n")
}

// memory returns the resident set size of the node, in KiB.
func memory() float64 {
	status, _ := os.ReadFile("/proc/" + os.Getenv("NODE") + "/status")
	_, rest, _ := strings.Cut(string(status), "VmRSS:")
	kib, _ := strconv.ParseFloat(strings.Fields(rest + " 0")[0], 64)
	return kib
}
