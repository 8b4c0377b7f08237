package bench

import (
	"errors"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

func hasWarning(r *Result, text string) bool {
	return strings.Contains(strings.Join(r.Warnings, "\n"), text)
}

// unordered returns a target whose scans return what change makes of the keys in descending order.
func unordered(f *fake, change func(keys []string) []string) Target {
	return scanner{f, func(start []byte, n int, fn func(key, value []byte) bool) (int, error) {
		var keys []string
		_, err := f.Scan(start, -1, func(key, _ []byte) bool {
			keys = append(keys, string(key))
			return true
		})
		slices.Reverse(keys)
		if keys = change(keys); n >= 0 {
			keys = keys[:min(n, len(keys))]
		}
		for _, key := range keys {
			fn([]byte(key), f.pairs[key])
		}
		return len(keys), err
	}}
}

func TestVerifyUnorderedScans(t *testing.T) {
	const keys = 50
	for _, c := range []struct {
		name    string
		change  func(keys []string) []string
		isWrong bool
	}{
		{"complete", func(k []string) []string { return k }, false},
		{"omitted", func(k []string) []string { return k[1:] }, true},
		{"repeated", func(k []string) []string { k[0] = k[len(k)-1]; return k }, true},
	} {
		for _, name := range []string{"scan", "fullscan"} {
			ledger := NewLedger(keys, 1)
			r, err := Run(t.Context(), unordered(loaded(t, keys, ledger), c.change),
				Spec{Workload: name, Keys: keys, Ops: 100, Ledger: ledger, Unordered: true})
			if (err != nil) != c.isWrong || (r.Offence != "") != c.isWrong {
				t.Errorf("%s, %s: %v", name, c.name, err)
			}
			if hasWarning(r, "key order") != (name == "scan") {
				t.Errorf("%s: warnings %q", name, r.Warnings)
			}
		}
	}
}

func TestValuesOfAnotherSizeAreNoticed(t *testing.T) {
	f := loaded(t, 50, nil)
	for _, size := range []int{100, 4096, -1} {
		for _, name := range []string{"readrandom", "scan"} {
			s := Spec{Workload: name, Keys: 50, Ops: 10, ValueBytes: size}
			if isLoaded, err := Loaded(f, s); err != nil || !isLoaded {
				t.Errorf("%d bytes: loaded %v, %v", size, isLoaded, err)
			}
			r, err := Run(t.Context(), f, s)
			if err != nil || hasWarning(r, "116 B per pair") == (size == 100) {
				t.Errorf("%s of %d bytes: %v, warnings %q", name, size, err, r.Warnings)
			}
		}
	}
}

func TestLoadingDoesNotHideCorruption(t *testing.T) {
	f := loaded(t, 50, nil)
	f.spoil = func(_, value []byte) []byte { return value[:60] }
	s := Spec{Workload: "readrandom", Keys: 50, Ledger: NewLedger(50, 1)}
	if isLoaded, err := Loaded(f, s); !isLoaded || err != nil {
		t.Errorf("truncated values: loaded %v, %v", isLoaded, err)
	}
	clear(f.pairs)
	var lost *ValueError
	if _, err := Loaded(f, s); !errors.As(err, &lost) {
		t.Errorf("lost keys: %v", err)
	}
}

func TestOpenLoopDoesNotOverstateItsRate(t *testing.T) {
	for _, s := range []Spec{{Ops: 4}, {Duration: 2 * time.Second}, {Ops: 4, Duration: time.Hour}} {
		synctest.Test(t, func(t *testing.T) {
			s.Workload, s.Keys, s.Rate = "ping", 1, 2
			r, err := run(t.Context(), newFake(), s, time.Sleep)
			if err != nil || r.Ops() != 4 || r.Operation(Ping).OpsPerSecond != 2 {
				t.Errorf("%v: %d operations in %v s", err, r.Ops(), r.Seconds)
			}
		})
	}
}

// slowWriter takes 10 ms for each write.
type slowWriter struct{ Target }

func (w slowWriter) Put(key, value []byte) error {
	time.Sleep(10 * time.Millisecond)
	return w.Target.Put(key, value)
}

func TestFillThatIsCutShortIsReported(t *testing.T) {
	for _, c := range []struct {
		spec  Spec
		isCut bool
	}{
		{Spec{Workload: "fillseq", Duration: time.Second}, true},
		{Spec{Workload: "fillrandom", Duration: time.Second, Rate: 10}, true},
		{Spec{Workload: "fillseq", Duration: 2 * time.Second}, false},
		{Spec{Workload: "fillseq", Duration: time.Second, Ops: 10}, false},
		{Spec{Workload: "overwrite", Duration: time.Second, Ops: 200}, false},
	} {
		synctest.Test(t, func(t *testing.T) {
			c.spec.Keys, c.spec.Workers = 200, 1
			r, err := run(t.Context(), slowWriter{loaded(t, 1, nil)}, c.spec, time.Sleep)
			if err != nil || hasWarning(r, "of 200 keys") != c.isCut {
				t.Errorf("%+v: %v, warnings %q", c.spec, err, r.Warnings)
			}
		})
	}
}
