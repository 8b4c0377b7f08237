package lsm

import (
	"testing"
	"testing/synctest"
	"time"

	"kvd/lsm/vfs"
)

// After a crash, corruption is found within hours rather than within the full scrub period.
func TestScrubRunsSoonAfterCrash(t *testing.T) {
	for name, isCrash := range map[string]bool{"a crash": true, "a close": false} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s := newScrubbed(t, nil)
				o := tinyOptions(s.disk)
				o.ScrubPeriod = scrubTestPeriod
				if isCrash {
					o.FS = s.disk.Crash(nil, vfs.KeepAll)
				}
				mustClose(t, s.db)
				db := mustOpen(t, "data", o)
				time.Sleep(scrubTestPeriod/crashSpeedup + scrubGrace)
				if n := db.Metrics().Scrub.Passes; n > 0 != isCrash {
					t.Errorf("%d passes", n)
				}
				if isCrash {
					time.Sleep(scrubTestPeriod / 2)
					if n := db.Metrics().Scrub.Passes; n != 1 {
						t.Errorf("%d passes: the second one is as soon", n)
					}
				}
				mustClose(t, db)
			})
		})
	}
}
