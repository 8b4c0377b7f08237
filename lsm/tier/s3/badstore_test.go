package s3_test

import (
	"errors"
	"fmt"
	"io"
	"maps"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/lsm"
	"kvd/lsm/backup"
	"kvd/lsm/tier"
)

// badStore behaves like an overloaded store on an unreliable network. One request in seven is throttled, or gets a
// response that is missing, late, slow, truncated, corrupt, or lost after the request was executed.
type badStore struct {
	mu       sync.Mutex
	requests int
	met      int             // faults so far
	wrong    map[string]bool // objects that have had their one corrupt response
}

// slowness is long compared with a normal response, and short compared with the client's timeouts.
const slowness = 20 * time.Millisecond

const (
	slowDown = iota
	noResponse
	lostResponse
	lateResponse
	trickle
	halfResponse
	wrongResponse
	faults // number of fault kinds
	sound  = -1
)

// next returns the fault to inject into a request.
func (b *badStore) next(r *http.Request) int {
	b.mu.Lock()
	defer b.mu.Unlock()
	fault, isRead := b.met%faults, r.Header.Get("Range") != "" // listings have no checksum to detect corruption
	if b.requests++; b.requests%7 > 0 || !isRead && fault >= halfResponse ||
		fault == wrongResponse && b.wrong[r.URL.Path] {
		return sound
	}
	if b.met++; fault == wrongResponse {
		b.wrong[r.URL.Path] = true
	}
	return fault
}

func (b *badStore) respond(w http.ResponseWriter, r *http.Request, next http.Handler) {
	fault := b.next(r)
	switch fault {
	case sound:
		next.ServeHTTP(w, r)
		return
	case slowDown:
		w.WriteHeader(http.StatusServiceUnavailable)
		fmt.Fprint(w, "<Error><Code>SlowDown</Code><Message>Reduce your request rate.</Message></Error>")
		return
	case noResponse:
		panic(http.ErrAbortHandler)
	}
	recorded := httptest.NewRecorder()
	next.ServeHTTP(recorded, r)
	switch fault {
	case lostResponse:
		panic(http.ErrAbortHandler)
	case lateResponse:
		time.Sleep(slowness)
	}
	body := recorded.Body.Bytes()
	maps.Copy(w.Header(), recorded.Header())
	w.Header().Set("Content-Length", strconv.Itoa(len(body)))
	w.WriteHeader(recorded.Code)
	if fault == trickle {
		for part := range slices.Chunk(body, len(body)/4+1) {
			w.Write(part)
			w.(http.Flusher).Flush()
			time.Sleep(slowness / 4)
		}
		return
	}
	if fault == halfResponse {
		w.Write(body[:len(body)/2])
		w.(http.Flusher).Flush()
		panic(http.ErrAbortHandler)
	}
	if len(body) > 0 {
		body[len(body)/2] ^= 1
	}
	w.Write(body)
}

// retryUntilResponse retries an operation, as an operator would, while the store is unavailable or
// appears to have stored the wrong data.
func retryUntilResponse(t *testing.T, what string, do func() error) {
	t.Helper()
	for {
		err := do()
		if err == nil {
			return
		}
		if !errors.Is(err, tier.ErrAway) && !strings.Contains(err.Error(), "differs from the data sent") {
			t.Fatalf("%s: %v", what, err)
		}
		t.Log(what, err)
	}
}

func pairsOf(t *testing.T, db *lsm.DB) (pairs map[string]string) {
	t.Helper()
	for {
		pairs = map[string]string{}
		it := db.NewIter(lsm.IterOptions{})
		for key, value := range it.All() {
			pairs[string(key)] = string(value)
		}
		err := it.Close()
		if err == nil {
			return pairs
		}
		// A corrupt response is reported as corruption until the SSTable is read again.
		if _, ok := errors.AsType[*lsm.CorruptError](err); !ok && !errors.Is(err, tier.ErrAway) {
			t.Fatal(err)
		}
		t.Log("scan", err)
		time.Sleep(10 * time.Millisecond)
	}
}

// Backup, restore, on-demand restore and tiering all survive the faults of badStore and return the data that was
// written.
func TestBadStore(t *testing.T) {
	testform.Slow(t)
	t.Parallel() // mostly waits
	bad := &badStore{wrong: map[string]bool{}}
	s := open(t, bad.respond)
	dir, want := t.TempDir(), map[string]string{}
	options := lsm.Options{MemtableBytes: 64 << 10, ScrubPeriod: -1, CacheBytes: -1}
	options.Compaction.TableBytes = 16 << 10
	db := mustOpen(t, filepath.Join(dir, "db"), options)
	r := rand.NewChaCha8([32]byte{})
	for i := range 1500 {
		value := make([]byte, 400)
		_, _ = r.Read(value) // never fails
		key := fmt.Sprintf("key%05d", i)
		want[key] = string(value)
		if err := db.Put([]byte(key), value, lsm.NoSync); err != nil {
			t.Fatal(err)
		}
	}
	if err := errors.Join(db.Compact(t.Context(), nil, nil), db.Checkpoint(filepath.Join(dir, "checkpoint")),
		db.Close()); err != nil {
		t.Fatal(err)
	}
	same := func(what string, db *lsm.DB) {
		if got := pairsOf(t, db); !maps.Equal(got, want) {
			t.Errorf("%s: %d pairs of %d", what, len(got), len(want))
		}
	}

	var part *backup.Part
	from := backup.Source{Dir: filepath.Join(dir, "checkpoint"), Moment: time.Now(), Node: "n"}
	retryUntilResponse(t, "backup", func() (err error) {
		part, err = backup.Save(t.Context(), s, from, new(backup.Progress))
		from.Again = true
		return err
	})
	back := filepath.Join(dir, "back")
	retryUntilResponse(t, "restore", func() error {
		return backup.Restore(t.Context(), s, part, back, new(backup.Progress))
	})
	db = mustOpen(t, back, options)
	same("restored", db)
	mustClose(t, db)

	served := filepath.Join(dir, "served")
	retryUntilResponse(t, "prepare", func() error {
		return backup.Prepare(t.Context(), s, "s3://bucket", part, served, new(backup.Progress))
	})
	u, err := backup.Resume(served)
	if err != nil {
		t.Fatal(err)
	}
	o := options
	o.Restore = u.From(s)
	db = mustOpen(t, served, o)
	same("served while it is restored", db)
	for db.Metrics().Restore.Tables > 0 {
		time.Sleep(10 * time.Millisecond)
	}
	same("restored meanwhile", db)
	mustClose(t, db)

	o = options
	o.Tier = lsm.Tier{Store: s, After: 10 * time.Millisecond, Keep: time.Hour}
	db = mustOpen(t, back, o)
	for db.Metrics().Tier.Tables == 0 {
		time.Sleep(10 * time.Millisecond)
	}
	same("with tables in the store", db)
	mustClose(t, db)
	bad.mu.Lock()
	defer bad.mu.Unlock()
	if bad.met < 2*faults {
		t.Errorf("only %d faults in %d requests", bad.met, bad.requests)
	}
}

func mustOpen(t *testing.T, dir string, o lsm.Options) *lsm.DB {
	t.Helper()
	db, err := lsm.Open(dir, o)
	if err != nil {
		t.Fatal(err)
	}
	return db
}

func mustClose(t *testing.T, c io.Closer) {
	t.Helper()
	if err := c.Close(); err != nil {
		t.Fatal(err)
	}
}
