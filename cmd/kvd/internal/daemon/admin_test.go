package daemon

import (
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"kvd/cmd/kvprove/testcluster"
	"kvd/lsm"
	"kvd/replication/cluster"
)

func TestReadyzFailsOnEmptyNode(t *testing.T) {
	cluster := testcluster.New(t, lsm.Options{MemtableBytes: 1 << 20},
		cluster.Options{Placement: testcluster.Placement(t, 2)})
	w := httptest.NewRecorder()
	a := &admin{monitor: monitorOf(cluster.Node())}
	a.serveReady(w, httptest.NewRequest(http.MethodGet, "/readyz", nil))
	if w.Code != http.StatusServiceUnavailable || !strings.Contains(w.Body.String(), "0 of 1024 partitions") {
		t.Errorf("%d: %s", w.Code, w.Body)
	}
}
