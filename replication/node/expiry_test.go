package node_test

import (
	"context"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/standalone"
	"kvd/replication/wire"
)

// A standalone node purges expired values, and only those, once its clock has been steady for ten
// minutes.
func TestStandaloneNodePurgesExpiredValues(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := &converter{t: t, disk: vfs.NewMem()}
		g.open()
		ctx, stop := context.WithCancel(t.Context())
		ended := make(chan bool)
		go func() {
			g.node.PurgeExpired(ctx)
			close(ended)
		}()
		var writes []standalone.ExpiringWrite
		for i := range 1000 {
			end := uint64(time.Now().Add(time.Minute).UnixMilli())
			if i%10 == 0 {
				end += 3_600_000
			}
			writes = append(writes, standalone.ExpiringWrite{Expires: end,
				Write: wire.Write{Key: fmt.Append(nil, i), Value: make([]byte, 9)}})
		}
		if err := g.node.Store().WriteAll(ctx, writes, lsm.NoSync); err != nil {
			t.Fatal(err)
		}
		count := func() (n int) {
			it := g.node.Store().IterAt(nil, nil, 0)
			for it.Next() {
				n++
			}
			if err := it.Close(); err != nil {
				t.Fatal(err)
			}
			return n
		}
		time.Sleep(env.ClockGrace - time.Second)
		if n := count(); n != 1000 {
			t.Errorf("%d values are left while the clock may be wrong", n)
		}
		time.Sleep(time.Minute)
		if n := count(); n != 100 {
			t.Errorf("%d values are left, not the 100 that live", n)
		}
		if n := g.node.Metrics().Expired; n != 900 {
			t.Errorf("%d values are counted, not 900", n)
		}
		stop()
		<-ended
		if err := g.db.Close(); err != nil {
			t.Error(err)
		}
	})
}
