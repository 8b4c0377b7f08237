package node

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"kvd/replication/wire"
)

func TestReadWavesDoNotDependOnEarlierRequests(t *testing.T) {
	for _, c := range []struct {
		bytes int
		want  []int // sizes of the waves
	}{
		{100, []int{16, 64, 64, 56}},
		{1 << 20, []int{16}},
		{50 << 10, []int{16, 4, 1}},
	} {
		var waves []int
		resp := make([]byte, c.bytes)
		readInWaves(t.Context(), make([][]byte, 200), make([][]byte, 200),
			MultiFuncs{Read: func(_ context.Context, reqs, _ [][]byte, space *ResponseSpace) {
				waves = append(waves, len(reqs))
				for range reqs {
					space.Take(resp)
				}
			}})
		if !slices.Equal(waves, c.want) {
			t.Errorf("values of %d bytes: waves of %v, want %v", c.bytes, waves, c.want)
		}
	}
}

func TestStalledReadDoesNotTimeOutLaterWaves(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		waves := 0
		readInWaves(t.Context(), make([][]byte, 200), make([][]byte, 200),
			MultiFuncs{Read: func(context.Context, [][]byte, [][]byte, *ResponseSpace) {
				waves++
				time.Sleep(wire.DefaultTimeout - 20*time.Millisecond)
			}})
		if waves != 1 {
			t.Errorf("%d waves started, want the later reads to be left to the client", waves)
		}
	})
}

func TestOnlyReadsThatMayBeLargeWaitForAWave(t *testing.T) {
	reqs, resps := make([][]byte, 100), make([][]byte, 100)
	for i := range reqs {
		reqs[i] = []byte{byte(i)}
	}
	var waves []int
	readInWaves(t.Context(), reqs, resps, MultiFuncs{
		ReadSmall: func(_ context.Context, reqs, resps [][]byte, _ *ResponseSpace) {
			for i := range reqs {
				if i%5 > 0 {
					resps[i] = reqs[i]
				}
			}
		},
		Read: func(_ context.Context, reqs, resps [][]byte, _ *ResponseSpace) {
			waves = append(waves, copy(resps, reqs))
		}})
	if !slices.Equal(waves, []int{16, 4}) || !slices.EqualFunc(reqs, resps, slices.Equal) {
		t.Errorf("waves of %v have the responses %v", waves, resps)
	}
}
