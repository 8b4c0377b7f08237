package tier

import (
	"bytes"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"testing"
	"time"
)

// BenchmarkPut writes 64 MiB objects while another goroutine syncs one page at a time, like a WAL. It reports the
// latency of those syncs.
func BenchmarkPut(b *testing.B) {
	s, err := OpenDir(filepath.Join(b.TempDir(), "store"))
	if err != nil {
		b.Fatal(err)
	}
	log, err := os.Create(filepath.Join(b.TempDir(), "log"))
	if err != nil {
		b.Fatal(err)
	}
	defer log.Close()
	data := bytes.NewReader(make([]byte, 64<<20))
	var took []time.Duration
	quit, ended := make(chan struct{}), make(chan struct{})
	go func() {
		defer close(ended)
		for page := make([]byte, 4096); ; time.Sleep(time.Millisecond) {
			select {
			case <-quit:
				return
			default:
			}
			began := time.Now()
			if _, err := log.WriteAt(page, 0); err != nil {
				b.Error(err)
			}
			if err := log.Sync(); err != nil {
				b.Error(err)
			}
			took = append(took, time.Since(began))
		}
	}()
	stop := sync.OnceFunc(func() {
		close(quit)
		<-ended
	})
	defer stop()
	b.SetBytes(data.Size())
	for b.Loop() {
		if err := s.Put(b.Context(), "object", data, data.Size()); err != nil {
			b.Fatal(err)
		}
	}
	stop()
	slices.Sort(took)
	b.ReportMetric(float64(took[len(took)/2])/1e6, "sync-p50-ms")
	b.ReportMetric(float64(took[len(took)*99/100])/1e6, "sync-p99-ms")
	b.ReportMetric(float64(took[len(took)-1])/1e6, "sync-max-ms")
}
