package limits

import (
	"bufio"
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/url"
	"os"
	"regexp"
	"slices"
	"strings"
	"time"

	"kvd/cmd/kvd/internal/page"
)

func hostOf(address string) string { return strings.TrimPrefix(address, "http://") }

var httpProtocol = &protocol{
	name:       "http",
	dial:       func(n *node) (stream, error) { return dialTCP(hostOf(n.Ready.HTTP)) },
	hello:      httpRequest("hello", "HEAD", "/", ""),
	generate:   generateHTTP,
	closesIdle: true,
	set: func(key string, value []byte) *request {
		return httpRequest("put", "PUT", "/v1/kv/"+url.PathEscape(linearizable+key), "", value)
	},
	get: func(key string) *request {
		return httpRequest("get", "GET", "/v1/kv/"+url.PathEscape(linearizable+key), "")
	},
}

var adminProtocol = &protocol{
	name:       "admin",
	dial:       func(n *node) (stream, error) { return dialTCP(hostOf(n.Ready.Admin)) },
	hello:      httpRequest("hello", "GET", "/livez", ""),
	generate:   generateAdmin,
	closesIdle: true,
}

func httpRequest(kind, method, target, contentType string, body ...[]byte) *request {
	header := fmt.Sprintf("%s %s HTTP/1.1\r\nHost: localhost\r\n", method, target)
	if contentType != "" {
		header += "Content-Type: " + contentType + "\r\n"
	}
	header += fmt.Sprintf("Content-Length: %d\r\n\r\n", (&request{parts: body}).size())
	q := &request{kind: kind, read: func(r *bufio.Reader) (reply, error) { return readHTTP(r, method) }}
	return q.add([]byte(header)).add(body...)
}

// tail keeps the last bytes that are written to it.
type tail []byte

func (t *tail) Write(p []byte) (int, error) {
	const size = 300
	*t = append(*t, p[max(0, len(p)-size):]...)
	*t = (*t)[max(0, len(*t)-size):]
	return len(p), nil
}

func readHTTP(r *bufio.Reader, method string) (reply, error) {
	response, err := http.ReadResponse(r, &http.Request{Method: method})
	if err != nil {
		return reply{}, err
	}
	if response.Header.Get("Content-Type") == "text/event-stream" {
		_, err := response.Body.Read(make([]byte, 1))
		if err != nil {
			return reply{}, err
		}
		return reply{}, errLastResponse // the stream never ends
	}
	var end tail
	_, err = io.Copy(&end, response.Body)
	status := response.StatusCode
	result := reply{outcome: invalid, text: fmt.Sprintf("%d %s", status, bytes.TrimSpace(end))}
	switch {
	case err != nil && bytes.Contains(end, []byte(`{"error":`)): // a listing failed after its header
		result.outcome = refused
	case status < 400, status == http.StatusNotFound, status == http.StatusConflict:
		result = reply{}
	case status == http.StatusServiceUnavailable, status == http.StatusInsufficientStorage,
		status == http.StatusRequestEntityTooLarge && bytes.Contains(end, []byte(tooLargeForTheNode)),
		bytes.Contains(end, []byte("already")): // only one CPU profile or trace runs at a time
		result.outcome = refused
	case status == http.StatusGatewayTimeout:
		result.outcome = inDoubt
	case status == http.StatusInternalServerError:
		result.outcome = failed
	}
	if err == nil && response.Close {
		err = errLastResponse
	}
	return result, err
}

// fetch returns the body of a page, which it requests on a new connection.
func fetch(address, path string) ([]byte, error) {
	client := http.Client{Timeout: 10 * time.Second, Transport: &http.Transport{DisableKeepAlives: true}}
	response, err := client.Get("http://" + hostOf(address) + path)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("GET %s: %s", path, response.Status)
	}
	return io.ReadAll(response.Body)
}

// generateHTTP follows the OpenAPI document, which a test of package web compares with the routes.
func generateHTTP(g *generator) (all []*request) {
	text, err := fetch(g.nodes[0].Ready.HTTP, "/v1/openapi.json")
	must(g.t, err)
	var document struct {
		Paths map[string]map[string]json.RawMessage
	}
	must(g.t, json.Unmarshal(text, &document))
	for _, path := range slices.Sorted(maps.Keys(document.Paths)) {
		delete(document.Paths[path], "parameters")
		for _, method := range slices.Sorted(maps.Keys(document.Paths[path])) {
			all = append(all, httpCandidates(g, strings.ToUpper(method), path, document.Paths[path][method])...)
		}
	}
	return all
}

func httpCandidates(g *generator, method, path string, description []byte) (all []*request) {
	var operation struct {
		RequestBody struct{ Content map[string]any }
	}
	must(g.t, json.Unmarshal(description, &operation))
	kind := method + " " + path
	keys := []string{linearizable + scratchKeys[0], eventual + scratchKeys[0], linearizable + counterKey}
	if method == "GET" || method == "HEAD" {
		keys = []string{linearizable + fixtureKeys[0], eventual + fixtureKeys[0]}
	}
	var targets []string
	switch {
	case strings.Contains(path, "{key}"):
		for _, key := range keys {
			targets = append(targets, strings.Replace(path, "{key}", url.PathEscape(key), 1))
		}
	case method == "DELETE": // a range, which must not include the fixtures
		targets = []string{path + "?prefix=" + url.QueryEscape(keys[0])}
	case bytes.Contains(description, []byte("parameters/prefix")):
		prefix := path + "?prefix=" + url.QueryEscape(linearizable+"{fixture}")
		targets = []string{prefix, prefix + "&cursor="}
	default:
		targets = []string{path}
	}
	for i, target := range targets {
		kind := fmt.Sprint(kind, " #", i)
		if len(operation.RequestBody.Content) == 0 {
			all = append(all, httpRequest(kind, method, target, ""))
		}
		for contentType := range operation.RequestBody.Content {
			for _, body := range httpBodies(g.value, contentType) {
				if !strings.Contains(target, "counter") || len(body[0]) == 1 {
					all = append(all, httpRequest(kind, method, target, contentType, body...))
				}
			}
		}
	}
	return all
}

// httpBodies returns the bodies that a route may accept, each as its parts.
func httpBodies(value []byte, contentType string) [][][]byte {
	if !strings.Contains(contentType, "json") {
		return [][][]byte{{value}, {[]byte("1")}}
	}
	value = value[:len(value)-100] // the limit applies to the whole body
	pair := fmt.Sprintf(`{"key":%q,"value":"`, linearizable+scratchKeys[0])
	return [][][]byte{
		{[]byte("1")},
		{[]byte(pair), value, []byte(`"}`)},
		{[]byte(`{"writes":[` + pair), value, []byte(`"}]}`)},
		{fmt.Appendf(nil, `{"reads":[{"key":%q}]}`, linearizable+fixtureKeys[0])},
	}
}

// generateAdmin takes the paths from the source of the route table, which is not exported.
func generateAdmin(g *generator) (all []*request) {
	source, err := os.ReadFile("../../daemon/adminroutes.go")
	must(g.t, err)
	patterns := slices.Sorted(maps.Keys(new(page.Page).Routes()))
	for _, match := range regexp.MustCompile(`"((?:GET )?/[^"]*)"`).FindAllSubmatch(source, -1) {
		patterns = append(patterns, string(match[1]))
	}
	if !slices.Contains(patterns, "GET /metrics") {
		g.t.Fatalf("the route table of the admin port has moved; found only %q", patterns)
	}
	for _, pattern := range patterns {
		path := strings.TrimSuffix(strings.TrimPrefix(pattern, "GET "), "{$}")
		all = append(all, httpRequest(path, "GET", path+"?seconds=1", ""))
	}
	for _, path := range []string{"/debug/pprof/heap", "/debug/pprof/goroutine?debug=2"} {
		all = append(all, httpRequest(path, "GET", path, ""))
	}
	return all
}
