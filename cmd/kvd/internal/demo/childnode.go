package demo

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"strings"
	"sync"

	"kvd/cmd/kvd/internal/cli"
)

// childNode is a node that runs in a child process of the same binary.
type childNode struct {
	cmd   *exec.Cmd
	stdin io.WriteCloser // the child exits when it closes, so it cannot be orphaned
	ready cli.ReadyLine
	log   *tailBuffer
	ended error         // the result of Wait; valid once done is closed
	done  chan struct{} // closed when the process has ended
}

// startChildNode starts a node with the given flags and waits until it is ready or ctx is canceled.
// Its log is shown only if it fails to start or to shut down.
func startChildNode(ctx context.Context, flags ...string) (*childNode, error) {
	self, err := os.Executable()
	if err != nil {
		return nil, err
	}

	c := &childNode{log: new(tailBuffer), done: make(chan struct{})}
	c.cmd = exec.Command(self, append([]string{"serve", "-o", "json", "--with-stdin",
		"--admin", "127.0.0.1:0", "--http", "off", "--log-level", "warn"}, flags...)...)
	c.cmd.Env = WithoutSettings(os.Environ())
	c.cmd.Stderr = c.log

	c.stdin, err = c.cmd.StdinPipe()
	if err != nil {
		return nil, err
	}

	stdout, err := c.cmd.StdoutPipe()
	if err != nil {
		return nil, err
	}
	if err := c.cmd.Start(); err != nil {
		return nil, err
	}

	keep := context.AfterFunc(ctx, func() { _ = c.cmd.Process.Kill() }) // it may have ended
	line, err := bufio.NewReader(stdout).ReadBytes('\n')
	keep()
	if err == nil {
		err = json.Unmarshal(line, &c.ready)
	}

	go func() {
		c.ended = c.cmd.Wait()
		close(c.done)
	}()
	if err != nil {
		c.kill()
		return nil, errors.Join(fmt.Errorf("the node failed to start: %w", err), c.log.err())
	}
	return c, nil
}

// kill ends the process with SIGKILL and waits for its end.
func (c *childNode) kill() {
	_ = c.cmd.Process.Kill() // it may have ended already
	<-c.done
	_ = c.stdin.Close()
}

// failure returns the error of a process that has exited, with the end of its log.
func (c *childNode) failure() error {
	if c.ended == nil {
		return nil
	}
	return errors.Join(c.ended, c.log.err())
}

// WithoutSettings removes the KVD_ variables from an environment, so that the user's settings do
// not affect a child node.
func WithoutSettings(environment []string) (rest []string) {
	for _, v := range environment {
		if !strings.HasPrefix(v, "KVD_") {
			rest = append(rest, v)
		}
	}
	return rest
}

// tailBuffer keeps the end of what is written to it.
type tailBuffer struct {
	mu   sync.Mutex
	tail []byte
}

const tailBytes = 8 << 10

func (b *tailBuffer) Write(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.tail = append(b.tail, p...)
	if n := len(b.tail); n > tailBytes {
		b.tail = append(b.tail[:0], b.tail[n-tailBytes:]...)
	}
	return len(p), nil
}

func (b *tailBuffer) err() error {
	b.mu.Lock()
	defer b.mu.Unlock()
	if len(b.tail) == 0 {
		return nil
	}
	return errors.New(strings.TrimSpace(string(b.tail)))
}
