package node_test

import (
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"kvd/replication/client"
	"kvd/replication/wire"
)

func TestSnapshotOutlastsAPauseOfItsReader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, ctx, key := newRuleTest(t, 1), t.Context(), []byte("k")
		r.must(r.c.Put(ctx, key, []byte("old"), client.WriteOptions{TTL: time.Minute}))
		s, err := r.c.Snapshot(ctx, nil, nil)
		r.must(nil, err)
		defer s.Close()
		r.must(r.c.Put(ctx, key, []byte("new"), client.WriteOptions{}))

		time.Sleep(time.Hour)
		scanned := ""
		r.must(nil, s.Scan(ctx, func(_ []byte, v client.Values) error {
			scanned += string(v.All[0])
			return nil
		}))
		all, err := s.GetAll(ctx, [][]byte{[]byte("missing"), key})
		if err != nil || scanned != "old" || len(all[0].All) > 0 || string(all[1].All[0]) != "old" ||
			all[1].Expires == nil {
			t.Errorf("the scan has %q, and the reads have %v, %v", scanned, all, err)
		}

		// The caller has done nothing wrong, so the error must not be one of usage.
		time.Sleep(24 * time.Hour)
		err = s.Scan(ctx, func([]byte, client.Values) error { return errors.New("there is a key") })
		if err == nil || !strings.Contains(err.Error(), "the snapshot has expired") ||
			errors.Is(err, wire.ErrBadRequest) {
			t.Errorf("after a day: %v", err)
		}
	})
}

func TestTooManySnapshotsAreRefusedWithTheReason(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newRuleTest(t, 1)
		for range 1000 {
			s, err := r.c.Snapshot(t.Context(), nil, nil)
			if errors.Is(err, wire.ErrOverloaded) && strings.Contains(err.Error(), "until another export has ended") {
				return
			}
			r.must(nil, err)
			defer s.Close()
		}
		t.Error("there is no limit")
	})
}
