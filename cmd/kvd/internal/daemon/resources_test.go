package daemon

import (
	"bytes"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvd/internal/connlimit"
	"kvd/cmd/kvd/internal/status"
	"kvd/lsm/budget"
	"kvd/replication/server"
)

func TestConnectionsLeaveDescriptorsAndMemory(t *testing.T) {
	for files := 256; files <= 1<<20; files *= 2 {
		n := connectionLimit(files)
		// Released versions accept half of the limit on one port.
		if left := files - n - connlimit.Overhead; n < files/2 || left < files/4+40 {
			t.Errorf("%d connections with %d descriptors", n, files)
		}
	}
	if n := connectionMemory(server.MinMemory) / connlimit.ActiveBytes; n != 512 {
		t.Errorf("%d active connections in the least memory", n)
	}
}

func TestSharesDoNotExceedTheMemory(t *testing.T) {
	for total := int64(server.MinMemory); total < 1<<40; total += total / 7 {
		p := server.Config{Memory: total}.MemoryPlan()
		if share := connectionShare(p); p.Engine+p.Indexes+p.Requests+share > total {
			t.Errorf("%d bytes for connections beside %+v", share, p)
		}
	}
	p := server.Config{Memory: 256 << 20}.MemoryPlan()
	pool, requests := connlimit.NewPool(1<<20, connectionMemory(p.Total)), budget.NewMemory(p.Requests)
	pool.BorrowAbove(connectionShare(p), requests)
	var slots []*connlimit.Slot
	for s, ok := pool.Admit(nil); ok; s, ok = pool.Admit(nil) {
		s.Set(connlimit.InUse)
		slots = append(slots, s)
	}
	left := p.Requests - requests.Metrics().UsedBytes
	if n := int64(len(slots)); n != 2560 || p.Engine+p.Indexes+left+n*connlimit.ActiveBytes > p.Total {
		t.Errorf("%d connections leave %d bytes for requests in %+v", n, left, p)
	}
	for _, s := range slots {
		s.Release()
	}
	if used := requests.Metrics().UsedBytes; used != 0 {
		t.Errorf("%d bytes stay borrowed", used)
	}
}

func TestIdleConnectionsLeaveMemoryForLargeRequests(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := server.Config{Memory: 1 << 30}.MemoryPlan()
		pool, requests := connlimit.NewPool(1<<20, connectionMemory(p.Total)), budget.NewMemory(p.Requests)
		pool.BorrowAbove(connectionShare(p), requests)
		for s, ok := pool.Admit(func() {}); ok; s, ok = pool.Admit(func() {}) {
			s.Set(connlimit.KeepAlive)
		}
		a := requests.NewAccount(nil)
		if !a.TrySpare(16<<20) || !a.TryReserve(32<<20) {
			t.Errorf("refused at %+v", requests.Metrics())
		}
		a.Close()
		if err := requests.NewAccount(nil).Reserve(t.Context(), p.Requests/4*3); err != nil {
			t.Errorf("the largest request: %v", err)
		}
		synctest.Wait()
		if got, want := int64(pool.Metrics().Open), connectionShare(p)/connlimit.ActiveBytes; got != want {
			t.Errorf("%d connections are open, want %d", got, want)
		}
	})
}

func TestHeapLimitFitsTheMemory(t *testing.T) {
	for total := int64(server.MinMemory); total < 1<<40; total += total / 7 {
		p := server.Config{Memory: total}.MemoryPlan()
		limit, pinned := heapLimit(p, 0), total/20
		minimum := heapLimit(p, total)
		if limit+p.Engine > total/8*7 || heapLimit(p, pinned) != max(limit-pinned, minimum) || minimum <= p.Requests {
			t.Errorf("limit %d for %+v", limit, p)
		}
	}
}

func TestRefusalsAreLoggedAtABoundedRate(t *testing.T) {
	var out bytes.Buffer
	log := slog.New(slog.NewTextHandler(&out, nil))
	var h refusalHistory
	var total status.Refusals
	now := time.Now()
	for tick := range 60 {
		if tick < 15 {
			total.Memory += 100
		}
		recent := h.add(total)
		h.log(log, total, now.Add(time.Duration(tick)*resourceTick))
		if (recent.Memory > 0) != (tick < 24) || recent.Memory > 1000 {
			t.Errorf("tick %d: %d recent refusals", tick, recent.Memory)
		}
	}
	for _, want := range []string{"memory=100 ", "memory=1000 ", "memory=400 "} {
		if strings.Count(out.String(), "\n") != 3 || !strings.Contains(out.String(), want) {
			t.Fatalf("want three lines, one with %s:\n%s", want, &out)
		}
	}
}

// stuckWriter is a client that does not read its response.
type stuckWriter struct {
	http.ResponseWriter
	done <-chan struct{}
}

func (w stuckWriter) Write([]byte) (int, error) {
	<-w.done
	return 0, io.ErrClosedPipe
}

func TestSlowClientsDoNotBlockScrapes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		scrape := fewAtOnce(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			io.WriteString(w, "metrics")
		}))
		r := httptest.NewRequest("GET", "/metrics", nil)
		for range 20 {
			go scrape(stuckWriter{httptest.NewRecorder(), t.Context().Done()}, r)
		}
		synctest.Wait()
		w := httptest.NewRecorder()
		scrape(w, r)
		if w.Body.String() != "metrics" {
			t.Errorf("the response is %q", w.Body)
		}
	})
}
