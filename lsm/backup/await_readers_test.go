package backup

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestReadersAreAwaited(t *testing.T) {
	for name, c := range map[string]struct{ readsFor, waits time.Duration }{
		"nobody reads":    {0, readerIdleTime},
		"a start":         {3 * time.Second, 3*time.Second + readerIdleTime},
		"somebody always": {time.Minute, maxReaderWait},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				source, began := &restoreSource{Unfinished: new(Unfinished)}, time.Now()
				go func() {
					for time.Since(began) < c.readsFor {
						_ = source.ReadAt(t.Context(), "there is none", nil, 0)
						time.Sleep(readerIdleTime / 2)
					}
				}()
				source.AwaitReaders(t.Context())
				if took := time.Since(began); took < c.waits-readerIdleTime || took > c.waits {
					t.Errorf("tables come after %v, want about %v", took, c.waits)
				}
				time.Sleep(time.Minute)
			})
		})
	}
}
