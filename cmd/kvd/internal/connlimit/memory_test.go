package connlimit

import (
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

func TestSuspendedConnectionsBecomeActiveInTurn(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const fitActive, idleBytes = 16, ActiveBytes / 4
		p := NewPool(1000, fitActive*ActiveBytes)
		var slots []*Slot
		for s, ok := p.Admit(nil); ok; s, ok = p.Admit(nil) {
			s.Set(InUse)
			s.Suspend(idleBytes)
			slots = append(slots, s)
		}
		if m := p.Metrics(); m.Open < 3*fitActive || m.Limit != m.Open {
			t.Errorf("the pool is full at %+v", m)
		}
		var active atomic.Int64
		var clients sync.WaitGroup
		for _, s := range slots {
			clients.Go(func() {
				s.Activate()
				if n := active.Add(1); n > fitActive/permitShare+1 {
					t.Errorf("%d connections are active in a full pool", n)
				}
				time.Sleep(time.Second)
				active.Add(-1)
				s.Suspend(idleBytes)
			})
		}
		clients.Wait()
		slots[0].Activate()
		slots[1].Activate() // with a permit
		for _, s := range slots {
			s.Release()
		}
		if used := p.used.Load(); used != 0 || len(p.permits) != 0 {
			t.Errorf("%d bytes and %d permits have leaked", used, len(p.permits))
		}
	})
}
