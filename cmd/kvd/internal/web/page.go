package web

import (
	_ "embed"
	"html/template"
	"net"
	"net/http"
	"regexp"
	"strings"
)

//go:embed page.txt
var page string

//go:embed openapi.json
var openAPI []byte

func (handler) serveOpenAPI(w http.ResponseWriter, _ *http.Request) error {
	respond(w, http.StatusOK, "application/json", openAPI)
	return nil
}

var asPage = template.Must(template.New("").Parse(`<!DOCTYPE html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width">
<meta name="color-scheme" content="light dark">
<title>kvd</title>
<pre style="white-space: pre-wrap">{{.}}</pre>
`))

// usage returns the usage text, with commands that work for the client of r.
func (d *Server) usage(r *http.Request) string {
	addr := d.listener.Addr()
	if own, ok := r.Context().Value(http.LocalAddrContextKey).(net.Addr); ok {
		addr = own // the listener's address may be a wildcard
	}
	return strings.NewReplacer("CURL", d.curl(r, addr), "BASE", base(r, addr)).Replace(page)
}

// servePage serves the usage text, as HTML for browsers and as plain text otherwise.
func (h handler) servePage(w http.ResponseWriter, r *http.Request) error {
	text := h.page.usage(r)
	if strings.Contains(r.Header.Get("Accept"), "text/html") {
		w.Header().Set("Content-Type", "text/html; charset=utf-8")
		return asPage.Execute(w, text)
	}
	w.Header().Set("Content-Type", "text/plain; charset=utf-8")
	_, err := w.Write([]byte(text))
	return err
}

// curl returns a curl command with the options needed to authenticate.
func (d *Server) curl(r *http.Request, addr net.Addr) string {
	command := "curl"
	if d.o.TLS != nil {
		command += " --cacert ca.pem"
	}
	// The client has verified the node under the name "kvd", which does not resolve; see base.
	if r.TLS != nil && r.TLS.ServerName == "kvd" {
		_, port, _ := net.SplitHostPort(addr.String())
		command += " --connect-to kvd:" + port + ":" + addr.String()
	}
	if d.o.Token != "" || d.o.Auth.Guard.Enabled() {
		return command + ` -H "Authorization: Bearer $TOKEN"`
	}
	if d.o.TLS != nil {
		return command + " --cert NAME.pem --key NAME.key"
	}
	return command
}

var plainHost = regexp.MustCompile(`^[A-Za-z0-9.:\[\]-]+$`)

// base returns the server's base URL. It uses the host that the client sent, unless the client has
// verified the node under the name "kvd", the only one in certificates of older versions.
func base(r *http.Request, addr net.Addr) string {
	host := r.Host
	if r.TLS != nil && r.TLS.ServerName == "kvd" {
		_, port, _ := net.SplitHostPort(addr.String())
		return "https://kvd:" + port
	}
	if !plainHost.MatchString(host) {
		host = addr.String()
	}
	if r.TLS != nil {
		return "https://" + host
	}
	return "http://" + host
}
