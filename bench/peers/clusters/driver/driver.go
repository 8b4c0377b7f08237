// Package driver generates the load of the clusters command. The client library is part of what is
// measured, so the command compiles this package into each source tree and runs it as a child
// process. The package may therefore import only the standard library, package bench, and the API
// of the oldest release that is compared (ac710e0). The exception is transfer.go.
package driver

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"time"

	"kvd/bench"
	"kvd/lsm/procs"
	"kvd/netquic"
	"kvd/replication/client"
)

// Config is the first message to a driver process.
type Config struct {
	Addrs     []string
	Authority string            // file with the CA certificate
	Pin       string            // public key of the first node, if it starts without a CA
	Direct    map[string]string // listen address by advertised address, to bypass a proxy
	Basic     bool              // use client.Client, which requires a standalone node
}

// Job is any later message. Each message cancels the previous job, and the process sends one Reply
// for each job that has a Workload or a Fill.
type Job struct {
	Workload  string // one of bench.Workloads
	Keys      uint64
	Callers   int
	Duration  time.Duration
	Ops       uint64
	Rate      float64 // requests per second of an open loop; 0 for a closed loop
	ReadOne   bool    // read from one replica instead of a quorum
	ReadFirst bool    // a transfer reads the balances, instead of adding to them
	Verify    bool    // check each read against the writes of this and earlier verified jobs

	ValueBytes int    // 0 means 100
	Seed       uint64 // selects the sequence of keys

	Fill *Fill
}

// Reply is the outcome of a job. Canceling a workload is not an error.
type Reply struct {
	Result *bench.Result
	Error  string
}

// Spec returns the job's settings for bench.Run.
func (j Job) Spec() bench.Spec {
	return bench.Spec{Workload: j.Workload, Keys: j.Keys, Workers: j.Callers, Duration: j.Duration,
		Ops: j.Ops, Rate: j.Rate, Seed: 1 + j.Seed, Remote: true, ValueBytes: j.ValueBytes}
}

// Main is the main function of a driver process. Messages are JSON on stdin and stdout.
func Main() {
	if err := serve(os.Stdin, os.Stdout); err != nil {
		fmt.Fprintln(os.Stderr, "driver:", err)
		os.Exit(1)
	}
}

// runner runs one job at a time.
type runner interface {
	run(context.Context, Job) (*bench.Result, error)
	io.Closer
}

func newRunner(c Config) (runner, error) {
	if !c.Basic {
		return &target{client: NewClient(c)}, nil
	}
	conn, err := c.dial(c.Addrs[0])
	if err != nil {
		return nil, err
	}
	go procs.Follow(context.Background()) // as in kvd; both ends of a connection benefit from it
	return basicTarget{client: client.NewClient(conn, netquic.ErrInDoubt)}, nil
}

func serve(in io.Reader, out io.Writer) error {
	messages := json.NewDecoder(in)
	replies := json.NewEncoder(out)
	var config Config
	if err := messages.Decode(&config); err != nil {
		return err
	}

	t, err := newRunner(config)
	if err != nil {
		return err
	}
	defer t.Close()

	finish := func() {}
	for {
		var job Job
		err := messages.Decode(&job)
		finish()
		if errors.Is(err, io.EOF) {
			return nil
		} else if err != nil {
			return err
		}

		if job.Workload == "" && job.Fill == nil {
			continue
		}

		ctx, cancel := context.WithCancel(context.Background())
		done := make(chan struct{})
		finish = func() { cancel(); <-done }
		go func() {
			defer close(done)
			var reply Reply
			var err error
			reply.Result, err = t.run(ctx, job)
			if err != nil {
				reply.Error = err.Error()
			}
			_ = replies.Encode(reply) // fails only if the parent has exited, which closes stdin
		}()
	}
}
