package web

import (
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
)

// By default, nginx sends the address of the node as Host.
func TestPageBehindAProxyCanWrite(t *testing.T) {
	const token = "0123456789abcdef"
	for _, c := range []struct {
		token, site string
		want        int
	}{
		{token, "same-origin", http.StatusNoContent},
		{token, "same-site", http.StatusForbidden},
		{token, "cross-site", http.StatusForbidden},
		{token, "", http.StatusForbidden},
		{"", "same-origin", http.StatusForbidden},
	} {
		r := httptest.NewRequest("PUT", "http://127.0.0.1:7480/v1/kv/k", strings.NewReader("v"))
		r.Header.Set("Origin", "https://app.example")
		if c.token != "" {
			r.Header.Set("Authorization", "Bearer "+c.token)
		}
		if c.site != "" {
			r.Header.Set("Sec-Fetch-Site", c.site)
		}
		d, _ := testServer(Options{Token: c.token})
		w := httptest.NewRecorder()
		d.ServeHTTP(timed{w}, r)
		if w.Code != c.want {
			t.Errorf("%+v: got %d %s", c, w.Code, w.Body)
		}
	}
}
