package netquic

import "time"

// This file holds the estimates by which a pollingSocket (poll_linux.go) decides whether to
// busy-poll for the next packet instead of sleeping.

// maxPoll is the longest time to busy-poll for a packet. With one caller making durable writes,
// packets arrive 200 to 400 us apart. Throughput with 1 and 16 callers, in thousands of PUTs per
// second, was 2.1 and 31 without polling, 2.4 and 34 with 200 us (Seastar's value), and 4.2 and 49
// with 500 us.
const maxPoll = 500 * time.Microsecond

// waitEstimate predicts the wait for the next packet, as a moving average of recent waits.
type waitEstimate time.Duration

// maxWaitSample caps each sample, because one long wait says little about the next.
const maxWaitSample = 4 * maxPoll

// initialWaitEstimate applies before the first packet, and is too long to enable polling.
const initialWaitEstimate = waitEstimate(maxWaitSample)

func (e *waitEstimate) observe(d time.Duration) {
	*e += (waitEstimate(min(d, maxWaitSample)) - *e) / 8
}

// soon reports whether the next packet is expected within maxPoll.
func (e waitEstimate) soon() bool { return time.Duration(e) < maxPoll }

// pollBackoff suspends polling while other threads compete for the CPU. The number of waits to skip
// doubles, up to maxSkippedPolls, after each poll that detects contention, and halves after each
// poll that does not. Wake-ups are cheap on a busy CPU: without this backoff, three nodes and a
// client on two CPUs lost 4 to 10% of their throughput.
type pollBackoff struct{ last, left int } // waits to skip: the last number, and what remains of it

const maxSkippedPolls = 63

func (c *pollBackoff) increase() {
	c.last = min(2*c.last+1, maxSkippedPolls)
	c.left = c.last
}

func (c *pollBackoff) decrease() { c.last /= 2 }

// skip reports whether the next wait should not poll, and counts that wait.
func (c *pollBackoff) skip() bool {
	if c.left == 0 {
		return false
	}
	c.left--
	return true
}
