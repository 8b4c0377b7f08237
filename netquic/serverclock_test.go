package netquic

import (
	"bytes"
	"io"
	"math"
	"testing"
	"time"
)

func TestDelayedReadingDoesNotLowerTheBound(t *testing.T) {
	c := serverClock{epoch: time.Now()}
	c.observe(clockReport{reading: time.Second}, c.epoch)
	later := c.epoch.Add(10 * time.Second)
	c.observe(clockReport{reading: 2 * time.Second}, later)
	if got := c.at(later); got != 10990*time.Millisecond {
		t.Errorf("the bound is %v", got)
	}
}

func TestRoundingNeverExtendsADeadline(t *testing.T) {
	for _, left := range []time.Duration{-time.Second, 0, 1, 1500 * time.Microsecond, time.Hour, math.MaxInt64} {
		millis, got := timeRequest(0, left, baseMargin)
		if millis == 0 || got.sent > 0 || got.sent+fromMillis(millis) > lessDrift(left) {
			t.Errorf("%v left: %d ms from %v", left, millis, got.sent)
		}
	}
}

func TestWrongBoundCorrectsItself(t *testing.T) {
	inSimulatedTime(t, func(t *testing.T) {
		p := &pathRecorder{path: "Call"}
		c := dialRelayed(t, serve(t, p, Options{}), &holdingRelay{latency: time.Millisecond})
		clock := &c.links[0].current.Load().clock
		for _, wrong := range []time.Duration{-100 * time.Millisecond, -time.Hour, time.Hour} {
			right := clock.offset.Load()
			clock.offset.Add(int64(wrong))
			deadline := time.Now().Add(time.Second)
			if _, err := c.CallBy(t.Context(), deadline, nil, nil); err != nil {
				t.Fatal(err)
			}
			time.Sleep(10 * time.Millisecond) // a response from a worker can overtake the clock report
			off := time.Duration(clock.offset.Load() - right)
			if late := p.deadline.Load().Sub(deadline); late > 0 || off.Abs() > time.Millisecond {
				t.Errorf("after an error of %v, the bound is off by %v and the deadline by %v", wrong, off, late)
			}
		}
	})
}

func TestTimingDoesNotLowerTheFrameLimit(t *testing.T) {
	o := Options{MaxFrameBytes: testMaxFrame}
	c := dial(t, serve(t, echo{}, o), o)
	if _, err := c.Call(t.Context(), make([]byte, testMaxFrame-requestBytes), nil); err != nil {
		t.Error(err)
	}
}

func TestClientOfProtocol1GetsNoClockReports(t *testing.T) {
	inSimulatedTime(t, func(t *testing.T) {
		_, stream := rawStream(t, serve(t, echo{true}, Options{}))
		stream.Write(appendRequest(nil, 1, 0, nil))
		time.Sleep(2 * reportInterval)
		stream.Write(appendRequest(nil, 2, 1, nil))
		stream.Close()
		got, err := io.ReadAll(stream)
		if want := appendStatus(appendStatus(nil, 1, statusExpired), 2, statusOK); !bytes.Equal(got, want) {
			t.Errorf("got %x, want %x: %v", got, want, err)
		}
	})
}

func TestServerOfProtocol1GetsPlainRequests(t *testing.T) {
	id := identity(t)
	l := listenQUIC(t, id.baseConfig(Protocol))
	c, err := NewClient(l.Addr().String(), Options{Pin: id.Pin(), CallTimeout: hangTimeout})
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	called := make(chan error, 1)
	go func() {
		_, err := c.Call(t.Context(), nil, nil)
		called <- err
	}()
	qc, err := l.Accept(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	stream, err := qc.AcceptStream(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	for _, status := range []uint8{statusExpired, statusOK} {
		b := make([]byte, requestBytes)
		if _, err := io.ReadFull(stream, b); err != nil || b[lengthBytes] != kindRequest {
			t.Fatalf("got %x: %v", b, err)
		}
		stream.Write(appendStatus(nil, parseRequest(b).id, status))
	}
	if err := <-called; err != nil {
		t.Error(err)
	}
}
