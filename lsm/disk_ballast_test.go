package lsm

import (
	"testing"
	"testing/synctest"
	"time"

	"kvd/lsm/internal/datadir"
)

// ballastBytes returns the size of the ballast file after the next measurements, or 0 if there is none.
func (s *fillStory) ballastBytes() int64 {
	time.Sleep(2 * probeInterval)
	size, _ := s.disk.Size("data/" + datadir.BallastName)
	return size
}

func TestDatabaseTakesNoBallastUnlessConfigured(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newFillStory(t, 1, 16<<20, Options{})
		for _, o := range []Options{{}, {Ballast: true}, {}, {RejectWhenStalled: true}} {
			mustClose(t, s.db)
			s.opts = o
			s.open()
			check(t, s.put())
			if size := s.ballastBytes(); (size > 1) != o.Ballast {
				t.Errorf("Ballast is %v, and the file has %d bytes", o.Ballast, size)
			}
		}
	})
}

func TestBallastShrinksWithTheData(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newFillStory(t, 1, 1<<30, Options{Ballast: true})
		empty := s.ballastBytes()
		for range 4000 {
			check(t, s.put())
		}
		check(t, s.db.Flush())
		loaded := s.ballastBytes()
		check(t, s.db.DeleteRange(nil, nil, Sync))
		check(t, s.db.Compact(t.Context(), nil, nil))
		if emptied := s.ballastBytes(); loaded < 3*empty || emptied != empty {
			t.Errorf("the ballast has %d, %d and then %d bytes", empty, loaded, emptied)
		}
	})
}

func TestNewBallastDoesNotFillACrowdedDisk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newFillStory(t, 1, 4<<20, Options{})
		for range 2000 {
			s.awaitWritable()
		}
		check(t, s.db.Compact(t.Context(), nil, nil))
		mustClose(t, s.db)
		s.disk.SetCapacity(s.disk.UsedBytes() * 100 / 81)
		s.opts.Ballast = true
		s.open()
		if size := s.ballastBytes(); size == 0 || s.put() != nil {
			t.Errorf("with a ballast of %d bytes: %+v", size, s.db.Disk())
		}
	})
}

func TestSmallerReserveAdmitsMoreDataAndStillAllowsDeletes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newFillStory(t, 1, 4<<20, Options{ReserveBytes: 2 << 20})
		s.fill()
		if d := s.db.Disk(); d.ReserveBytes != 2<<20 || d.FreeBytes < 7<<18 {
			t.Errorf("the database is full at %+v", d)
		}
		mustClose(t, s.db)
		s.opts.ReserveBytes = 1
		s.open()
		check(t, s.put())
		s.fill()
		s.deleteHalf(byKeys)
		s.awaitWritable()
		s.check(s.db)
	})
}
