package lockshare

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

const example = `package p

import "sync"

type T struct{ mu, other sync.Mutex }

func (t *T) branches() {
	work() // want:
	if !t.mu.TryLock() {
		work() // want:
		return
	}
	if work() {
		t.mu.Unlock()
		return
	}
	work() // want: p.T.mu
	t.release()
	work() // want:
	t.acquire()
	defer t.other.Unlock()
	work() // want: p.T.other
}

func (t *T) release() {
	work()
	t.mu.Unlock()
	work()
}

func (t *T) acquire() { t.other.Lock() }

func (t *T) flag() {
	locked := t.mu.TryLock()
	work() // want: p.T.mu
	if locked {
		t.mu.Unlock()
	}
	work() // want:
}

func work() bool { return true }
`

func sharesOf(t *testing.T, traces string) map[string]float64 {
	dir := t.TempDir()
	if err := os.WriteFile(filepath.Join(dir, "p.go"), []byte(example), 0o644); err != nil {
		t.Fatal(err)
	}
	samples, err := ParseTraces(strings.NewReader("Type: cpu\n-----------+---\n" + traces))
	if err != nil {
		t.Fatal(err)
	}
	return Shares(samples, func(file string) string { return filepath.Join(dir, file) })
}

func TestCriticalSections(t *testing.T) {
	for i, line := range strings.Split(example, "\n") {
		_, want, ok := strings.Cut(line, "// want:")
		if !ok {
			continue
		}
		var got []string
		for name := range sharesOf(t, fmt.Sprintf("  10ms   p.f p.go:%d\n", i+1)) {
			got = append(got, name)
		}
		if !slices.Equal(got, strings.Fields(want)) {
			t.Errorf("line %d holds %v, want%s", i+1, got, want)
		}
	}
}

func TestCalleeReleasesTheLockOfItsCaller(t *testing.T) {
	shares := sharesOf(t, `      10ms   p.(*T).release p.go:26 (inline)
             p.(*T).branches p.go:18
-----------+---
      30ms   p.(*T).release p.go:28
             p.(*T).branches p.go:18
`)
	if len(shares) != 1 || shares["p.T.mu"] != 0.25 {
		t.Errorf("the shares are %v, want a quarter for p.T.mu", shares)
	}
}
