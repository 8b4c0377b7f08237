package daemon

import (
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/replication"
	"kvd/replication/ring"
)

func TestReadyzFailsOnEmptyNode(t *testing.T) {
	db, err := lsm.Open("/db", lsm.Options{FS: vfs.NewMem(), MemtableBytes: 1 << 20})
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	place, err := ring.NewPlacement(1, []ring.Member{{ID: "n1", Addr: "a:1"}, {ID: "n2", Addr: "a:2"}}, 2)
	if err != nil {
		t.Fatal(err)
	}
	cluster, err := replication.NewCluster(db, replication.ClusterOptions{Self: "n1", Placement: place})
	if err != nil {
		t.Fatal(err)
	}
	w := httptest.NewRecorder()
	a := &admin{monitor: monitorOf(cluster.Node())}
	a.serveReady(w, httptest.NewRequest(http.MethodGet, "/readyz", nil))
	if w.Code != http.StatusServiceUnavailable || !strings.Contains(w.Body.String(), "0 of 1024 partitions") {
		t.Errorf("%d: %s", w.Code, w.Body)
	}
}
