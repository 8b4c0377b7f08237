package web

import (
	"context"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/storetest"
	"kvd/replication/client"
)

func TestRanges(t *testing.T) {
	storetest.EachStoreWithFakeTime(t, func(t *testing.T, o frontend.Options) {
		d, _ := testServer(Options{})
		d.o.Store, d.listener = o.Store, fixedAddr{}
		defer o.Store.Close()
		c := connect(d, "")
		for _, prefix := range []string{"chat/{t}", "atomic/{t}"} {
			for i := range 6 {
				c.expect(t, sample{method: "PUT", target: fmt.Sprint("/v1/kv/", prefix, i)}, http.StatusNoContent)
			}
			// expect returns the next cursor. P stands for the prefix, and a listing for the last digits of its keys.
			expect := func(method, query, cursor, want string) string {
				t.Helper()
				w := c.do(sample{method: method, target: "/v1/kv?" + strings.ReplaceAll(query, "P", prefix) + cursor})
				digits := strings.NewReplacer(`{"key":"`+prefix, "", `","value":""}`, "", "\n", "")
				got := digits.Replace(w.Body.String())
				if w.Code != http.StatusOK {
					got = fmt.Sprint(w.Code)
				}
				if got != want {
					t.Errorf("%s %s in %s: %d %s, want %s", method, query, prefix, w.Code, w.Body, want)
				}
				return w.Header().Get("Next-Cursor")
			}
			expect("GET", "prefix=P&reverse", "", "543210")
			expect("GET", "from=P1&to=P4&reverse", "", "321")
			expect("GET", "prefix=P&from=P4&to=z", "", "45")
			expect("GET", "prefix=P&from=z&reverse", "", "")
			cursor := expect("GET", "prefix=P&reverse&limit=4&cursor=", "", "5432")
			expect("GET", "prefix=P&reverse&limit=4&cursor=", cursor, "10")
			expect("GET", "prefix=P&cursor=", cursor, "400")
			expect("GET", "prefix=P&to=P2&reverse&cursor=", cursor, "400")
			if o.Cluster != nil {
				expect("GET", "prefix=chat/&reverse", "", "400")
			}
			for _, query := range []string{"", "prefix=", "prefix=P&to=", "prefix=P&limit=1",
				"from=P+", "prefix=P&from=2", "dry_run", "prefix=P&dry_run=maybe"} {
				expect("DELETE", query, "", "400")
			}
			bucket, _, _ := strings.Cut(prefix, "/")
			for _, query := range []string{"dry_run", "dry_run=", "dry_run=true"} {
				expect("DELETE", "prefix=P&from=P2&"+query, "",
					`{"deleted":0,"more":false,"selected":4,"buckets":["`+bucket+`"]}`)
			}
			expect("DELETE", "from=P4&to=P1&dry_run", "", `{"deleted":0,"more":false,"selected":0}`)
			expect("DELETE", "from=P4&to=P1", "", `{"deleted":0,"more":false}`)
			expect("DELETE", "prefix=P&from=P2", "", `{"deleted":4,"more":false}`)
			expect("GET", "prefix=P&reverse&limit=1", "", "1")
			expect("GET", "prefix=P", "", "01")
		}
	})
}

func TestRangeDeleteWithOneBoundSparesOtherBuckets(t *testing.T) {
	eachStore(t, func(t *testing.T, c *connection, _ frontend.Options) {
		for _, key := range []string{"cart/7", "logs/2030", "logs/2031", "user/1"} {
			c.expect(t, sample{method: "PUT", target: "/v1/kv/" + key}, http.StatusNoContent)
		}
		for _, step := range [][2]string{
			{"to=logs/2031", "other buckets"},
			{"from=logs/2031", "other buckets"},
			{"from=logs/2031&all=false", "other buckets"},
			{"all", "no keys are selected"},
			{"to=logs/2031&dry_run", `"selected":2`},
			{"prefix=logs/&to=logs/2031", `"deleted":1`},
			{"from=logs/2031&all", `"deleted":2`},
		} {
			w := c.do(sample{method: "DELETE", target: "/v1/kv?" + step[0]})
			if !strings.Contains(w.Body.String(), step[1]) {
				t.Errorf("%s: %d %s, want %s", step[0], w.Code, w.Body, step[1])
			}
		}
		c.expect(t, sample{method: "GET", target: "/v1/kv/cart/7"}, http.StatusOK)
	})
}

// slowDeleter takes longer than a request may for each group of keys.
type slowDeleter struct{ frontend.Store }

func (s slowDeleter) DeleteRangeFunc(ctx context.Context, lower, upper []byte, o client.WriteOptions,
	before func([][]byte) error) (int, error) {
	return s.Store.DeleteRangeFunc(ctx, lower, upper, o, func(keys [][]byte) error {
		time.Sleep(bulkTimeout + time.Second)
		return before(keys)
	})
}

func TestLongRangeDeleteMustBeRepeated(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d, _ := testServer(Options{})
		d.o.Store, d.listener = slowDeleter{frontend.Standalone(storetest.Node(t))}, fixedAddr{}
		defer d.o.Store.Close()
		c := connect(d, "")
		for i := range 600 {
			c.expect(t, sample{method: "PUT", target: fmt.Sprint("/v1/kv/k", i)}, http.StatusNoContent)
		}
		for _, want := range []string{`{"deleted":512,"more":true}`, `{"deleted":88,"more":false}`} {
			w := c.do(sample{method: "DELETE", target: "/v1/kv?prefix=k"})
			if strings.TrimSpace(w.Body.String()) != want {
				t.Errorf("%d %s, want %s", w.Code, w.Body, want)
			}
		}
	})
}
