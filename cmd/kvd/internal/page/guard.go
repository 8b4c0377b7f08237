package page

import (
	"net"
	"net/http"

	"kvd/cmd/kvd/internal/web"
)

// Guard rejects requests that a page of another origin makes through a browser, including DNS
// rebinding attacks on a loopback address.
func Guard(serve http.HandlerFunc) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		switch {
		case IsFromLoopback(r) && !web.IsLocal(r.Host):
			http.Error(w, "host "+r.Host+" is not allowed; use localhost or 127.0.0.1",
				http.StatusForbidden)
		case web.IsForeign(r) && !isNavigation(r):
			http.Error(w, "cross-origin requests are not allowed", http.StatusForbidden)
		default:
			serve(w, r)
		}
	}
}

// confined wraps serve in Guard and adds security headers that allow only what the page needs.
func confined(serve http.HandlerFunc) http.HandlerFunc {
	return Guard(func(w http.ResponseWriter, r *http.Request) {
		h := w.Header()
		h.Set("Content-Security-Policy",
			"default-src 'self'; base-uri 'none'; form-action 'self'; frame-ancestors 'none'")
		h.Set("Cross-Origin-Opener-Policy", "same-origin")
		h.Set("Cross-Origin-Resource-Policy", "same-origin")
		h.Set("X-Content-Type-Options", "nosniff")
		h.Set("Referrer-Policy", "no-referrer")
		h.Set("Cache-Control", "no-store")
		serve(w, r)
	})
}

// IsFromLoopback reports whether a request comes from this machine.
func IsFromLoopback(r *http.Request) bool {
	host, _, err := net.SplitHostPort(r.RemoteAddr)
	ip := net.ParseIP(host)
	return err == nil && ip != nil && ip.IsLoopback()
}

// isNavigation reports whether the user is following a link to this page. The linking page cannot
// read the response.
func isNavigation(r *http.Request) bool {
	return r.Header.Get("Sec-Fetch-Mode") == "navigate" &&
		r.Header.Get("Sec-Fetch-Dest") == "document"
}
