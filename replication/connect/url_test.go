package connect

import (
	"net"
	"net/url"
	"reflect"
	"strings"
	"testing"
	"time"
)

var validURLs = map[string]Config{
	"kvd://a:1":               {Addrs: []string{"a:1"}},
	"KVD://a:01/?":            {Addrs: []string{"a:1"}},
	"a":                       {Addrs: []string{"a:7400"}},
	" a:1, node_2.test,a:1\n": {Addrs: []string{"a:1", "node_2.test:7400"}},
	"kvd://[::1],[::1%lo]:2":  {Addrs: []string{"[::1]:7400", "[::1%lo]:2"}},
	"a?pin=sha256:00":         {Addrs: []string{"a:7400"}, Pin: "sha256:00"},
	"a?token-file=/t":         {Addrs: []string{"a:7400"}, TokenFile: "/t"},
	"a?known-nodes=/x@y%23+z": {Addrs: []string{"a:7400"}, KnownNodes: "/x@y# z"},
	"kvd://a:1,b:2?tls=/etc/kvd&cert=app&timeout=1m": {
		Addrs: []string{"a:1", "b:2"}, TLSDir: "/etc/kvd", Cert: "app", Timeout: time.Minute},
}

// invalidURLs maps each URL to a part of its error message.
var invalidURLs = map[string]string{
	"":                        "no address",
	"kvd://?tls=d":            "no address",
	"redis://a:1":             `scheme "redis"`,
	"kvd://user:secret@a":     "passwords are not supported",
	"redis://:sec/ret@a":      "passwords are not supported",
	"a?password=secret":       `unknown option "password"`,
	"a?insecure=true":         `unknown option "insecure"`,
	"kvd://a/0":               "path is not supported",
	"a?tls=d#e":               "fragment",
	"a,":                      `address ""`,
	":1":                      `address ":1"`,
	"::1":                     "in brackets",
	"[::1":                    "in brackets",
	"a b":                     `address "a b"`,
	"a&tls=d":                 "follow a question mark",
	"host=db password=secret": "follow a question mark",
	"a:":                      "1 to 65535",
	"a:0":                     "1 to 65535",
	"a:65536":                 "1 to 65535",
	"a:http":                  "1 to 65535",
	"a?tls=%zz":               "invalid URL escape",
	"a?tls=d;cert=app":        "semicolon",
	"a?tls=d&tls=e":           "tls is repeated",
	"a?pin=":                  "pin has no value",
	"a?tls":                   "tls has no value",
	"a?timeout=5":             "positive duration",
	"a?timeout=0s":            "positive duration",
	"a?cert=app":              "cert requires tls",
	"a?tls=d&pin=p":           "mutually exclusive",
	"a?tls=d&known-nodes=f":   "mutually exclusive",
	"a?pin=p&known-nodes=f":   "mutually exclusive",
	"a,b?pin=p":               "single node",
}

func TestParseURL(t *testing.T) {
	for s, want := range validURLs {
		if got, err := parseURL(s); err != nil || !reflect.DeepEqual(got, want) {
			t.Errorf("%q: got %+v, %v; want %+v", s, got, err, want)
		}
	}
	for s, want := range invalidURLs {
		_, err := parseURL(s)
		if err == nil || !strings.Contains(err.Error(), want) || strings.Contains(err.Error(), "secret") {
			t.Errorf("%q: got error %v, want one with %q and without a password", s, err, want)
		}
	}
}

// FuzzParseURL checks that an accepted URL has usable addresses and at most one authentication method,
// and that formatting and parsing it again gives the same Config.
func FuzzParseURL(f *testing.F) {
	for s := range validURLs {
		f.Add(s)
	}
	for s := range invalidURLs {
		f.Add(s)
	}
	f.Fuzz(func(t *testing.T, s string) {
		cfg, err := parseURL(s)
		if err != nil {
			return
		}
		for _, addr := range cfg.Addrs {
			if host, port, err := net.SplitHostPort(addr); err != nil || host == "" || port == "" {
				t.Fatalf("accepted address %q: %v", addr, err)
			}
		}
		query := url.Values{}
		for name, value := range map[string]string{"tls": cfg.TLSDir, "pin": cfg.Pin, "known-nodes": cfg.KnownNodes,
			"token-file": cfg.TokenFile} {
			if value != "" {
				query.Set(name, value)
			}
		}
		if len(query) > 1 {
			t.Fatalf("accepted several authentication methods: %v", query)
		}
		if cfg.Cert != "" {
			query.Set("cert", cfg.Cert)
		}
		if cfg.Timeout != 0 {
			query.Set("timeout", cfg.Timeout.String())
		}
		formatted := "kvd://" + strings.Join(cfg.Addrs, ",") + "?" + query.Encode()
		if again, err := parseURL(formatted); err != nil || !reflect.DeepEqual(again, cfg) {
			t.Fatalf("%q: got %+v, %v; want %+v", formatted, again, err, cfg)
		}
	})
}
