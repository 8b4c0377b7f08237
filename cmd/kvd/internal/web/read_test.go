package web

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"strings"
	"testing"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/jsonform"
	"kvd/lsm/budget"
	"kvd/replication/client"
)

func keyLines(n int, format string) string {
	var lines strings.Builder
	for i := range n {
		fmt.Fprintf(&lines, `{"key":"`+format+"\"}\n", i)
	}
	return lines.String()
}

func TestReadOfManyKeysAgreesWithGet(t *testing.T) {
	eachStore(t, func(t *testing.T, c *connection, _ frontend.Options) {
		put := func(key, header, value string) {
			c.expect(t, sample{method: "PUT", target: pathOfKey + key, header: header, body: value}, 204)
		}
		tagOf := func(key string) string {
			return c.do(sample{method: "GET", target: pathOfKey + key}).Header().Get("ETag")
		}
		put("atomic/a?ttl=60", "", "1")
		put("empty", "", "")
		put("%FF", "", "\xff\x00")
		absent := "If-Match: " + tagOf("cart")
		put("cart", absent, "milk")
		put("cart", absent, "eggs")

		var body, want string
		for _, k := range [][3]string{
			{"atomic/a", `"key":"atomic/a"`, `,"value":"1","expires":"2000-01-01T00:01:`},
			{"atomic/none", `"key":"atomic/none"`, `,"etag"`},
			{"none", `"key":"none"`, `,"etag"`},
			{"empty", `"key":"empty"`, `,"value":"","etag"`},
			{"%FF", `"key_b64":"/w=="`, `,"value_b64":"/wA=","etag"`},
			{"cart", `"key":"cart"`, `,"value":"eggs","siblings":[{"key":"cart","value":"milk"}],"etag"`},
			{"empty", `"key":"empty"`, `,"value":"","etag"`},
			{"%22", `"key":"\""`, `,"etag"`},
		} {
			body += "{" + k[1] + "}\r\n\n"
			line := c.post(t, pathOfRead+"?r=ALL", "{"+k[1]+"}", 200, "{"+k[1]+k[2])
			var got jsonform.ReadJSON
			if err := json.Unmarshal([]byte(line), &got); err != nil || `"`+got.ETag+`"` != tagOf(k[0]) {
				t.Errorf("%s: %v, want the ETag %s", line, err, tagOf(k[0]))
			}
			want += line
		}
		if got := c.post(t, pathOfRead, body, 200, ""); got != want {
			t.Errorf("got\n%swant\n%s", got, want)
		}

		put("n150", "", "v")
		lines := strings.Split(c.post(t, pathOfRead, keyLines(300, "n%d"), 200, ""), "\n")
		if len(lines) != 301 || !strings.HasPrefix(lines[150], `{"key":"n150","value":"v"`) {
			t.Errorf("%d lines: %.200q", len(lines), lines)
		}
	})
}

func TestInvalidReadOfManyKeys(t *testing.T) {
	eachStore(t, func(t *testing.T, c *connection, _ frontend.Options) {
		const valid = `{"key":"a"}` + "\n"
		for _, line := range []string{`a`, `["a"]`, `{}`, `{"key":""}`, `{"key":1}`, `{"key":true}`, `{"keys":["a"]}`,
			`{"key":"a","key":"b"}`, `{"key":"a","key_b64":"AA=="}`, `{"key":"a","value":"v"}`, `{"key_b64":"?"}`,
			`{"key":"a"}{"key":"b"}`, `{"key":"a"`, "{\"key\":\"\xff\"}"} {
			c.post(t, pathOfRead, valid+line, 400, "line 2: ")
		}
		c.post(t, pathOfRead, "", 200, "")
		c.post(t, pathOfRead, `{"key":"`+strings.Repeat("k", 1<<17)+`"}`, 400, "key")
		c.post(t, pathOfRead, keyLines(maxReadKeys+1, "%d"), 413, "more than 10000 keys")
		c.post(t, pathOfRead+"?w=1", valid, 400, "valid parameters: r, sloppy")
		c.post(t, pathOfRead+"?r=some", valid, 400, "r=some")
		c.expect(t, sample{method: "POST", target: pathOfRead, body: valid}, http.StatusUnsupportedMediaType)
	})
}

func TestReadOfManyKeysHasALimitOfBytes(t *testing.T) {
	eachStore(t, func(t *testing.T, c *connection, _ frontend.Options) {
		c.server.o.Memory = budget.NewMemory(16 << 20)
		c.expect(t, sample{method: "PUT", target: pathOfKey + "k", body: strings.Repeat("v", 1<<20)}, 204)
		const line = `{"key":"k"}` + "\n"
		c.post(t, pathOfRead, strings.Repeat(line, 4), 200, "")
		c.post(t, pathOfRead, strings.Repeat(line, 1000), 413, "exceed the 4 MiB")
		if used := c.server.o.Memory.Metrics().UsedBytes; used != 0 {
			t.Errorf("%d bytes stay reserved", used)
		}
	})
}

// lateFailure fails every read after the first.
type lateFailure struct {
	frontend.Store
	reads int
}

func (s *lateFailure) GetAll(_ context.Context, keys [][]byte, _ client.ReadOptions) (
	all []client.Values, err error) {
	if s.reads++; s.reads > 1 {
		err = &client.UnavailableError{Need: 2}
	}
	return make([]client.Values, len(keys)), err
}

func TestFailedReadOfManyKeysReportsNoKeyAsMissing(t *testing.T) {
	d, _ := testServer(Options{})
	d.o.Store = new(lateFailure)
	if body := connect(d, "").post(t, pathOfRead, keyLines(100, "%d"), 503, ""); strings.Contains(body, `"key"`) {
		t.Error(body)
	}
}
