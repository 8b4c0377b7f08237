package web

import (
	"strings"
	"testing"

	"kvd/cmd/kvd/internal/frontend"
)

func TestPatchChangesTheExpiry(t *testing.T) {
	eachStore(t, func(t *testing.T, c *connection, _ frontend.Options) {
		for _, key := range []string{"k", "atomic/k"} {
			path := pathOfKey + key
			c.expect(t, sample{method: "PATCH", target: path + "?ttl=1h"}, 404)
			c.expect(t, sample{method: "PUT", target: path, body: "v"}, 204)
			c.expect(t, sample{method: "PATCH", target: path}, 400)
			c.expect(t, sample{method: "PATCH", target: path + "?ttl=0"}, 400)
			c.expect(t, sample{method: "PATCH", target: path + "?ttl=1h", body: "new"}, 400)
			c.expect(t, sample{method: "PATCH", target: path + "?ttl=1h", header: "If-None-Match: *"}, 501)
			c.expect(t, sample{method: "PUT", target: path + "?ttl=never", body: "v"}, 400)
			for _, ttl := range []string{"1h", "never"} {
				c.expect(t, sample{method: "PATCH", target: path + "?ttl=" + ttl}, 204)
				line := c.do(sample{method: "GET", target: pathOfAll + "?prefix=" + key}).Body.String()
				if !strings.Contains(line, `"value":"v"`) || strings.Contains(line, "expires") != (ttl == "1h") {
					t.Errorf("after ttl=%s: %s", ttl, line)
				}
			}
		}

		tag := c.do(sample{method: "GET", target: "/v1/kv/atomic/k"}).Header().Get("ETag")
		conditional := sample{method: "PATCH", target: "/v1/kv/atomic/k?ttl=60", header: "If-Match: " + tag}
		c.expect(t, conditional, 204)
		c.expect(t, conditional, 412)
	})
}
