package web

import (
	"net"
	"net/http"
	"strings"
)

// admit checks the host and the origin of a request, so that a web page cannot use its visitor's
// browser to reach the node. IsLocal explains DNS rebinding.
func (d *Server) admit(r *http.Request) error {
	if d.IsOpen() && !IsLocal(r.Host) {
		return refuse(http.StatusForbidden, "host %q is not allowed without authentication: "+
			"use localhost or 127.0.0.1, or start the node with --http-token", r.Host)
	}
	if r.URL.Path == pathOfPage {
		return nil // the usage page reveals no data
	}

	// A reverse proxy may replace Host, which then differs from Origin. The browser's statement in
	// Sec-Fetch-Site therefore takes precedence. Without authentication it must not: the browser
	// also says same-origin after DNS rebinding, and behind such a proxy only Origin reveals that.
	if !d.IsOpen() && r.Header.Get("Sec-Fetch-Site") == "same-origin" {
		return nil
	}
	if IsForeign(r) {
		return refuse(http.StatusForbidden, "cross-origin requests are not allowed")
	}
	return nil
}

// IsOpen reports whether the server accepts requests without authentication.
func (d *Server) IsOpen() bool {
	return d.o.Token == "" && d.o.TLS == nil && !d.o.Auth.RejectAnonymous &&
		!d.o.Auth.Guard.Enabled()
}

// IsLocal reports whether a Host header names this machine. It defends against DNS rebinding: a web
// page can make its own host name resolve to 127.0.0.1 and so share this server's origin, but its
// requests still carry that host name.
func IsLocal(host string) bool {
	if name, _, err := net.SplitHostPort(host); err == nil {
		host = name
	}
	host = strings.TrimSuffix(strings.TrimPrefix(host, "["), "]")
	ip := net.ParseIP(host)
	isLoopback := ip != nil && ip.IsLoopback()
	return host == "" || strings.EqualFold(host, "localhost") || isLoopback
}

// IsForeign reports whether a web page of another origin may have made a request. Browsers indicate
// that in Sec-Fetch-Site. Those without that header send Origin with every request that can modify
// data.
func IsForeign(r *http.Request) bool {
	for _, site := range r.Header["Sec-Fetch-Site"] {
		if site != "same-origin" && site != "none" {
			return true
		}
	}
	for _, origin := range r.Header["Origin"] {
		_, host, _ := strings.Cut(origin, "://")
		if host == "" || !strings.EqualFold(host, r.Host) {
			return true
		}
	}
	return false
}
