package web

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"testing"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/storetest"
	"kvd/cmd/kvd/internal/jsonform"
	"kvd/replication/client"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

const asJSON = "Content-Type: application/json"

// eachStore runs a test against a standalone node and a cluster.
func eachStore(t *testing.T, test func(t *testing.T, c *connection, o frontend.Options)) {
	storetest.EachStoreWithFakeTime(t, func(t *testing.T, o frontend.Options) {
		defer o.Store.Close()
		d, _ := testServer(Options{})
		d.o.Store = o.Store
		test(t, connect(d, ""), o)
	})
}

var versionNumbers = regexp.MustCompile(`"(version|revision)":"[1-9]\d*"`)

// post checks a response. In want, N stands for a version or revision other than 0.
func (c *connection) post(t *testing.T, target, body string, status int, want string) string {
	t.Helper()
	w := c.do(sample{method: "POST", target: target, header: asJSON, body: body})
	got := versionNumbers.ReplaceAllString(w.Body.String(), `"$1":N`)
	if w.Code != status || !strings.Contains(got, want) {
		t.Errorf("%s %.200s: %d %s, want %d %s", target, body, w.Code, got, status, want)
	}
	return w.Body.String()
}

func TestTransaction(t *testing.T) {
	eachStore(t, func(t *testing.T, c *connection, o frontend.Options) {
		const a, b = `"key":"atomic/{t}a"`, `"key_b64":"YXRvbWljL3t0ff8="` // atomic/{t}\xff
		create := `{"checks":[{` + a + `,"exists":false}],"reads":[{` + a + `}],
			"writes":[{` + a + `,"value":""},{` + b + `,"value_b64":"/wA=","ttl":60}]}`
		var created jsonform.TxnResultJSON
		body := c.post(t, pathOfTxn, create, 200, `{"reads":[{`+a+`,"version":"0","revision":N}],"writes":[{`+a+
			`,"version":N,"revision":N},{`+b+`,"expires":"2000-01-01T00:01:`)
		if err := json.Unmarshal([]byte(body), &created); err != nil || t.Failed() {
			t.Fatal(err)
		}
		c.post(t, pathOfTxn, create, 412, `"failed_check":0,"reads":[{`+a+`,"value":"","version":N,"revision":N}],`)
		remove := fmt.Sprintf(`{"checks":[{%s,"version":"%d"},{%s,"value_b64":"/wA="}],"reads":[{%[3]s}],
			"writes":[{%[1]s,"delete":true}]}`, a, created.Writes[0].Version, b)
		c.post(t, pathOfTxn, remove, 200, b+`,"value_b64":"/wA=","expires"`)
		c.post(t, pathOfTxn, remove, 412, `"failed_check":0`)

		const put = `{"writes":[{` + a + `,"value":"v"},`
		c.post(t, pathOfTxn, put+`{`+a+`,"value":"w"}]}`, 400, "twice")
		c.post(t, pathOfTxn, put+`{"key":"plain/{t}","value":"w"}]}`, 501, "linearizable")
		c.post(t, pathOfTxn, put+`{"key":"atomic/{t}c"}]}`, 400, "writes[1]")
		c.post(t, pathOfTxn+"?ttl=1", create, 400, "valid parameters: none")
		c.post(t, pathOfTxn, `{}`, 400, "empty")
		c.expect(t, sample{method: "GET", target: "/v1/kv/atomic/{t}a"}, http.StatusNotFound)

		c.post(t, pathOfTxn, put+`{"key":"atomic/{u}b","value":"w"}]}`, 200, `{"reads":[],`)
		if o.Node == nil {
			c.post(t, pathOfTxn, `{"reads":[`+strings.Repeat(`{`+a+`},`, wire.MaxTxnKeys)+`{`+a+`}]}`, 413, "too large")
		}
	})
}

func TestCounter(t *testing.T) {
	eachStore(t, func(t *testing.T, c *connection, o frontend.Options) {
		const counter = "/v1/counter/atomic/n"
		c.post(t, counter+"?ttl=1h", "5", 200, "5\n")
		c.post(t, counter, " -7\n", 200, "-2\n")
		c.post(t, counter, "-9223372036854775807", 409, "overflows")
		c.post(t, counter, "1.5", 400, "integer")
		c.post(t, "/v1/counter/plain", "1", 501, "linearizable")
		c.post(t, pathOfCounter, "1", 400, "no key")
		v, err := o.Store.Get(t.Context(), []byte("atomic/n"), client.ReadOptions{Detail: true})
		if err != nil || fmt.Sprintf("%s", v.All) != "[-2]" || v.TTL == 0 {
			t.Errorf("%+v, %v", v, err)
		}
		c.expect(t, sample{method: "PUT", target: "/v1/kv/atomic/n", body: "text"}, http.StatusNoContent)
		c.post(t, counter, "1", 409, "not an integer")
	})
}

// pages follows the cursors of a listing, and returns the lines of each page.
func (c *connection) pages(t *testing.T, query string) (pages [][]string) {
	t.Helper()
	for cursor := ""; len(pages) == 0 || cursor != ""; {
		w := c.do(sample{method: "GET", target: "/v1/kv?" + query + "&cursor=" + cursor})
		if w.Code != http.StatusOK || len(pages) > 100 {
			t.Fatalf("page %d: %d %s", len(pages), w.Code, w.Body)
		}
		pages, cursor = append(pages, strings.Fields(w.Body.String())), w.Header().Get("Next-Cursor")
	}
	return pages
}

func TestPagedListing(t *testing.T) {
	eachStore(t, func(t *testing.T, c *connection, o frontend.Options) {
		put := func(key, value []byte) {
			if _, err := o.Store.Put(t.Context(), key, value, client.WriteOptions{}); err != nil {
				t.Fatal(err)
			}
		}
		var want []string
		for i := range 11 {
			key := fmt.Appendf(nil, "p/{%d}%d", i%4, i)
			put(key, key)
			put(ring.Companion([]byte("p/"), key, fmt.Appendf(nil, "h%032xp0", i)), key)
			want = append(want, fmt.Sprintf(`{"key":"%s"}`, key))
		}
		for i := range 3 {
			put(fmt.Append(nil, "q/{t}", i), []byte(strings.Repeat("v", maxPageBytes/2)))
		}
		pages := c.pages(t, "prefix=p/&keys_only&limit=3")
		got := slices.Sorted(slices.Values(slices.Concat(pages...)))
		if slices.Sort(want); !slices.Equal(got, want) || len(pages) != 4 || len(pages[0]) != 3 {
			t.Errorf("pages of three keys: %q", pages)
		}
		if pages := c.pages(t, "prefix="+url.QueryEscape("q/{t}")); len(pages) != 2 || len(pages[1]) != 1 {
			t.Errorf("%d pages for 1.5 times the size of a page", len(pages))
		}

		w := c.do(sample{method: "GET", target: "/v1/kv?prefix=p/&limit=2"})
		if strings.Count(w.Body.String(), `"value":"p/`) != 2 || w.Header().Get("Next-Cursor") != "" {
			t.Errorf("without a cursor: %v %s", w.Header(), w.Body)
		}
		cursor := c.do(sample{method: "GET", target: "/v1/kv?prefix=p/&limit=1&cursor="}).Header().Get("Next-Cursor")
		for _, query := range []string{"prefix=q/&cursor=" + cursor, "prefix=a&cursor=" + cursor, "cursor=!",
			"cursor=AQ", "cursor=CWs", "keys_only=maybe"} {
			c.expect(t, sample{method: "GET", target: "/v1/kv?" + query}, http.StatusBadRequest)
		}
		if o.Node == nil { // the cursor of a standalone node that has been converted
			c.expect(t, sample{method: "GET", target: "/v1/kv?cursor=AWs"}, http.StatusBadRequest)
		}
	})
}

// Older versions accepted keys that contain the marks of hash pages and commit records.
func TestKeysThatResembleInternalOnesAreOrdinary(t *testing.T) {
	eachStore(t, func(t *testing.T, c *connection, _ frontend.Options) {
		for _, key := range []string{"a\x00kvd\x00{b", "atomic/\x00kvd\x00{1}h", "\x00kvd\x01{x}"} {
			target := "/v1/kv/" + url.PathEscape(key)
			put := c.do(sample{method: "PUT", target: target, body: "old"})
			got := c.do(sample{method: "GET", target: target})
			pages := c.pages(t, "keys_only&prefix="+url.QueryEscape(key))
			deleted := c.do(sample{method: "DELETE", target: target})
			if put.Code >= 300 || got.Body.String() != "old" || len(pages[0]) != 1 || deleted.Code >= 300 {
				t.Errorf("%q: PUT %d, GET %q, listing %q, DELETE %d", key, put.Code, got.Body, pages, deleted.Code)
			}
		}
	})
}

func TestTransferBetweenPartitions(t *testing.T) {
	eachStore(t, func(t *testing.T, c *connection, _ frontend.Options) {
		const transfer = `{"checks":[{"key":"atomic/a","at_least":30},{"key":"atomic/b","at_most":"30"}],
			"writes":[{"key":"atomic/a","add":-30},{"key":"atomic/b","add":30}]}`
		c.post(t, pathOfTxn, transfer, 412, `"failed_check":0`)
		c.post(t, "/v1/counter/atomic/a", "100", 200, "100")

		s := sample{method: "POST", target: pathOfTxn, header: asJSON, body: transfer}
		first, again := c.doOnce(s, "once"), c.doOnce(s, "once")
		body := first.Body.String()
		if !strings.Contains(body, `"atomic/a","value":"70"`) || again.Body.String() != body {
			t.Errorf("first %v, then %v", first, again)
		}
		c.post(t, pathOfTxn, transfer, 200, `{"key":"atomic/a","value":"40","version":N,"revision":N},`+
			`{"key":"atomic/b","value":"60",`)
		c.post(t, pathOfTxn, transfer, 412, `"failed_check":1`)
		c.post(t, pathOfTxn, `{"writes":[{"key":"atomic/a","delete":true},
			{"key":"atomic/b","add":9223372036854775807}]}`, 409, "overflows")
		c.expect(t, sample{method: "GET", target: "/v1/kv/atomic/a"}, http.StatusOK)
	})
}
