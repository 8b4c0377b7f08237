package web

import (
	"crypto/subtle"
	"net"
	"net/http"
	"strings"
)

// admit refuses who may not ask.
func (d *Door) admit(r *http.Request) error {
	if d.IsOpen() && !IsLocal(r.Host) {
		return refuse(http.StatusForbidden, "host %q is not allowed without authentication: "+
			"use localhost or 127.0.0.1, or start the node with --http-token", r.Host)
	}
	if r.URL.Path == "/" {
		return nil // it says nothing of the data
	}
	if IsForeign(r) {
		return refuse(http.StatusForbidden, "cross-origin requests are not allowed")
	}
	if d.o.Token != "" && !hasToken(r, d.o.Token) {
		return refuse(http.StatusUnauthorized, "missing or invalid token: send the node's token "+
			"in the header 'Authorization: Bearer TOKEN'")
	}
	return nil
}

// IsOpen reports whether nobody who reaches the door has to show anything.
func (d *Door) IsOpen() bool { return d.o.Token == "" && d.o.TLS == nil }

// IsLocal reports whether a request was meant for this machine. A web page can have the name of its
// own server stand for 127.0.0.1, and is then of the same origin as this door (DNS rebinding); but
// its requests still name that server.
func IsLocal(host string) bool {
	if name, _, err := net.SplitHostPort(host); err == nil {
		host = name
	}
	host = strings.TrimSuffix(strings.TrimPrefix(host, "["), "]")
	ip := net.ParseIP(host)
	return host == "" || strings.EqualFold(host, "localhost") || ip != nil && ip.IsLoopback()
}

// IsForeign reports whether a web page of another origin may have made a request. Browsers say so
// in Sec-Fetch-Site; those that do not send that have Origin with all that could change something.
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

func hasToken(r *http.Request, token string) bool {
	kind, shown, _ := strings.Cut(r.Header.Get("Authorization"), " ")
	return strings.EqualFold(kind, "Bearer") &&
		subtle.ConstantTimeCompare([]byte(strings.TrimSpace(shown)), []byte(token)) == 1
}
