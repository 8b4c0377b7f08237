package client

import (
	"errors"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"kvd/replication/internal/sender"
	"kvd/replication/wire"
)

// UnavailableTimeout stops the retries of a request that lacks a quorum, but not those of a slow
// read.
func TestUnavailableTimeout(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		serve := servesAll(scriptedRing(1, "a"))
		reads := 0
		c := scriptedClient(t, map[string]*scriptedNode{"a": {respond: func(op wire.Op) []byte {
			if string(op.Key) == "slow" { // the first three attempts use up their time
				if reads++; reads > 3 {
					return serve(op)
				}
				time.Sleep(sender.ReadTimeout << (reads - 1) * 9 / 10)
			}
			if op.Kind == wire.KindRing {
				return serve(op)
			}
			if string(op.Key) == "full" {
				return wire.AppendOpWriteError(nil, ErrDiskFull)
			}
			return op.AppendError(nil, &wire.UnavailableError{Need: 2})
		}}}, "a")
		c.UnavailableTimeout = time.Second
		markBad(c, "a") // no background read of the key is started
		for name, request := range map[string]func() error{
			"write": func() error { _, err := c.Put(t.Context(), []byte("k"), nil, WriteOptions{}); return err },
			"read":  func() error { _, err := c.Get(t.Context(), []byte("k"), ReadOptions{}); return err },
		} {
			began := time.Now()
			_, isUnavailable := errors.AsType[*wire.UnavailableError](request())
			if took := time.Since(began); !isUnavailable || took < time.Second || took > 2*time.Second {
				t.Errorf("%s: unavailable %v after %v", name, isUnavailable, took)
			}
		}
		began := time.Now()
		_, err := c.Put(t.Context(), []byte("full"), nil, WriteOptions{})
		if took := time.Since(began); !errors.Is(err, ErrDiskFull) || took > 0 {
			t.Errorf("a write to a full disk: %v after %v", err, took)
		}
		if _, err := c.Get(t.Context(), []byte("slow"), ReadOptions{}); err != nil {
			t.Errorf("a slow read: %v", err)
		}
	})
}

// Attempts and probes of a slow read each transferred its value again, which made it slower still.
func TestLocalClientReadsSlowValueOnce(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		serve := servesAll(scriptedRing(1, "a"))
		var reads atomic.Int32
		c := scriptedClient(t, map[string]*scriptedNode{"a": {respond: func(op wire.Op) []byte {
			if op.Kind == wire.KindRead {
				reads.Add(1)
				time.Sleep(time.Second)
			}
			return serve(op)
		}}}, "a")
		c.IsLocal = true
		_, err := c.Get(t.Context(), []byte("large"), ReadOptions{})
		time.Sleep(10 * time.Second)
		if err != nil || reads.Load() != 1 {
			t.Errorf("%d reads: %v", reads.Load(), err)
		}
	})
}
