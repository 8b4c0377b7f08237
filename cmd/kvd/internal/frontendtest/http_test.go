package frontendtest

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/storetest"
	"kvd/cmd/kvprove/simnet"
	"kvd/lsm/vfs"
	"kvd/replication/client"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

type httpResult struct {
	status      int
	body, etag  string
	hasSiblings bool
}

// callHTTP sends one request for a target below /v1/kv. An empty ifMatch omits that header.
func (f *frontEnds) callHTTP(t *testing.T, method, target, body, ifMatch string) httpResult {
	t.Helper()
	conn := f.dial(viaHTTP)
	defer conn.Close()
	if ifMatch != "" {
		ifMatch = "If-Match: " + ifMatch + "\r\n"
	}
	conn.send(fmt.Sprintf("%s /v1/kv%s HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"+
		"%sContent-Length: %d\r\n\r\n%s", method, target, ifMatch, len(body), body))
	r, err := http.ReadResponse(conn.in, nil)
	if err != nil {
		t.Fatal(err)
	}
	text, _ := io.ReadAll(r.Body)
	return httpResult{r.StatusCode, string(text), r.Header.Get("ETag"), r.Header.Get("Unread-Siblings") == "true"}
}

func TestETagOfAWriteCoversNoUnseenSibling(t *testing.T) {
	t.Parallel()
	check := func(t *testing.T, f *frontEnds, key, level string) {
		read := func() httpResult { return f.callHTTP(t, "GET", key+"?r=ALL", "", "") }
		write := func(method, value, ifMatch string, isOnlyValue bool) string {
			t.Helper()
			r := f.callHTTP(t, method, key+"?w="+level, value, ifMatch)
			if r.status != http.StatusNoContent || r.etag == "" || r.hasSiblings == isOnlyValue {
				t.Fatalf("%s %s %q: %+v", method, key, value, r)
			}
			return r.etag
		}
		empty := read().etag
		tag := empty
		for _, value := range []string{"tea", "tea", "", "milk"} { // a single writer never needs to read
			tag = write("PUT", value, tag, true)
		}
		if r := read(); r.body != "milk" {
			t.Fatalf("%s has siblings: %+v", key, r)
		}
		isLWW := strings.HasPrefix(key, "/"+lwwBucket)
		write("DELETE", "", empty, isLWW)
		tag = write("PUT", "ham", empty, isLWW)
		tag = write("PUT", "jam", tag, isLWW)
		tag = write("DELETE", "", tag, isLWW)
		if r := read(); !isLWW && r.body != "milk" {
			t.Fatalf("%s should have only the value that was never read: %+v", key, r)
		}
		write("PUT", "eggs", tag, isLWW)
		tag = write("PUT", "eggs milk", read().etag, true)
		write("DELETE", "", tag, true)
	}
	synctest.Test(t, func(t *testing.T) {
		c := startCluster(t, 1, 5, noFaults)
		for i := range 15 {
			key := fmt.Sprintf("/%s/%d", []string{"cart", lwwBucket}[i/12], i)
			check(t, c.process(i%5).frontEnds, key, []string{"ONE", "QUORUM", "ALL"}[i%3])
		}
	})
	f := startFrontEnds(t, frontend.Options{Store: frontend.Standalone(storetest.Node(t))})
	defer f.close()
	check(t, f, "/cart", "QUORUM")
}

func TestETagOfAWriteCoversNoUnseenSiblingWhileTheLevelIsHeld(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := &simCluster{t: t, holdsLevel: true, inject: noFaults, net: simnet.New(1), processes: make([]*process, 3)}
		f := c.bootstrap().process(0).frontEnds
		tag := f.callHTTP(t, "PUT", "/cart", "empty", "").etag
		f.callHTTP(t, "PUT", "/cart", "of another client", tag)
		for _, value := range []string{"ham", "jam"} {
			r := f.callHTTP(t, "PUT", "/cart", value, tag)
			if r.status != http.StatusNoContent || !r.hasSiblings || r.etag != tag {
				t.Fatalf("%s: %+v", value, r)
			}
			tag = r.etag
		}
		if r := f.callHTTP(t, "GET", "/cart", "", ""); !strings.Contains(r.body, "of another client") {
			t.Errorf("the unread value is gone: %+v", r)
		}
	})
}

func TestEmptyIfMatchReplacesNothing(t *testing.T) {
	t.Parallel()
	f := startFrontEnds(t, frontend.Options{Store: frontend.Standalone(storetest.Node(t))})
	defer f.close()
	f.callHTTP(t, "PUT", "/cart", "milk", "")
	for _, empty := range []string{" ", `""`, `W/""`, ","} {
		for _, method := range []string{"PUT", "DELETE"} {
			if r := f.callHTTP(t, method, "/cart", "", empty); r.status != http.StatusBadRequest {
				t.Errorf("%s with If-Match %q: %+v", method, empty, r)
			}
		}
	}
}

func TestClientThatNeverReadsKeepsWritingAfterAConflict(t *testing.T) {
	t.Parallel()
	f := startFrontEnds(t, frontend.Options{Store: frontend.Standalone(storetest.Node(t))})
	defer f.close()
	for size, writes := range map[int]int{10: 150, 100_000: 30, 1_000_000: 4} {
		key, value := fmt.Sprint("/key", size), strings.Repeat("v", size)
		tag := f.callHTTP(t, "GET", key, "", "").etag
		f.callHTTP(t, "PUT", key, "of another client", tag)
		for i := range writes {
			r := f.callHTTP(t, "PUT", key, fmt.Sprint(value, i), tag)
			if r.status != http.StatusNoContent || r.etag == "" || !r.hasSiblings {
				t.Fatalf("write %d of %d bytes: %+v", i, size, r)
			}
			tag = r.etag
		}
		if r := f.callHTTP(t, "GET", key, "", ""); strings.Count(r.body, `"value"`) != 2 ||
			!strings.Contains(r.body, fmt.Sprint(value, writes-1)) || !strings.Contains(r.body, "of another client") {
			t.Errorf("%s has the status %d and the value %.50q", key, r.status, r.body)
		}
	}
}

func TestRequestChoosesASloppyQuorum(t *testing.T) { checkChoiceOfQuorum(t, "", 5) }
func TestBucketChoosesASloppyQuorum(t *testing.T)  { checkChoiceOfQuorum(t, "cart", 2) }

// checkChoiceOfQuorum kills two replicas of a key. byDefault is the class of the status of a request
// that leaves the choice to the bucket.
func checkChoiceOfQuorum(t *testing.T, sloppyBucket string, byDefault int) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const key = "cart/{7}"
		c := startCluster(t, 1, 5, noFaults)
		if sloppyBucket != "" {
			change := ring.Change{Do: ring.Configure,
				Settings: ring.Settings{ring.SloppySetting(sloppyBucket): ring.SloppyOn}}
			admin := c.process(0).store.(*faultyStore).Store.(interface {
				MembersOrSelf(context.Context, *ring.Change, bool) (wire.ClusterMembers, error)
			})
			if _, err := admin.MembersOrSelf(t.Context(), &change, false); err != nil {
				t.Fatal(err)
			}
		}
		w, err := c.process(0).store.Put(t.Context(), []byte(key), nil, client.WriteOptions{Level: ring.All})
		if err != nil {
			t.Fatal(err)
		}
		var survivor *process
		for i := range 5 {
			if p := c.process(i); slices.Contains(w.Nodes[1:], ring.NodeID(p.name)) {
				c.kill(i, nil, vfs.KeepAll)
			} else {
				survivor = p
			}
		}
		time.Sleep(2 * idleTimeout)
		for _, q := range [][3]string{
			{"PUT", "/" + key + "?", "milk"},
			{"POST", "?", `{"key":"` + key + `","value":"tea"}`},
			{"GET", "/" + key + "?r=2&"},
			{"GET", "?prefix=" + key + "&"},
			{"DELETE", "/" + key + "?w=2&"},
		} {
			classes := map[string]int{"": byDefault, "sloppy=true": 2, "sloppy=false": 5, "sloppy=no": 4}
			for sloppy, class := range classes {
				r := survivor.callHTTP(t, q[0], q[1]+sloppy, q[2], "")
				lacksHint := r.status == 503 && sloppy == "" && !strings.Contains(r.body, "sloppy=true")
				if r.status/100 != class || lacksHint {
					t.Errorf("%s %s%s: %+v", q[0], q[1], sloppy, r)
				}
			}
		}

		// A sloppy range delete could report success, and leave keys.
		if r := survivor.callHTTP(t, "DELETE", "?sloppy=true&prefix="+key, "", ""); r.status != 503 {
			t.Errorf("range delete over HTTP: %+v", r)
		}
		if _, err := survivor.store.DeleteRangeFunc(t.Context(), []byte(key), []byte(key+"z"),
			client.WriteOptions{}, func([][]byte) error { return nil }); err == nil {
			t.Error("a range delete has succeeded without a quorum")
		}
	})
}
