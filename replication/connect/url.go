package connect

import (
	"errors"
	"fmt"
	"maps"
	"net"
	"net/netip"
	"net/url"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"
)

const defaultPort = "7400"

// parseURL parses the syntax that Dial documents, and returns a Config that passes validate. It
// does not use url.Parse, which accepts only one host. Errors never quote the whole URL, because a
// URL that was meant for another database may contain a password.
func parseURL(s string) (cfg Config, err error) {
	hosts, query, _ := strings.Cut(strings.TrimSpace(s), "?")
	if strings.Contains(hosts, "@") {
		return Config{}, errors.New("user names and passwords are not supported; use a token " +
			"(token-file=FILE) or a client certificate (tls=DIR&cert=NAME)")
	}

	if scheme, rest, ok := strings.Cut(hosts, "://"); ok {
		if !strings.EqualFold(scheme, "kvd") {
			return Config{}, fmt.Errorf("scheme %q: must be kvd", scheme)
		}
		hosts = rest
	}

	hosts, path, _ := strings.Cut(hosts, "/")
	switch {
	case path != "":
		return Config{}, errors.New("a path is not supported; options follow a question mark")
	case strings.Contains(hosts, "="): // as in "host=db password=secret"
		return Config{}, errors.New("options must follow a question mark")
	case strings.Contains(s, "#"):
		return Config{}, errors.New("a fragment is not supported; write # in a value as %23")
	case hosts != "":
		cfg.Addrs = strings.Split(hosts, ",")
	}

	options, err := url.ParseQuery(query)
	if err != nil {
		return Config{}, err
	}

	for _, name := range slices.Sorted(maps.Keys(options)) {
		if err := cfg.setOption(name, options[name]); err != nil {
			return Config{}, err
		}
	}

	cfg.Addrs, err = cfg.validate()
	if err != nil {
		return Config{}, err
	}
	return cfg, nil
}

// setOption applies one query parameter, which has at least one value.
func (cfg *Config) setOption(name string, values []string) (err error) {
	value := values[0]
	switch name {
	case "tls":
		cfg.TLSDir = value
	case "cert":
		cfg.Cert = value
	case "pin":
		cfg.Pin = value
	case "known-nodes":
		cfg.KnownNodes = value
	case "token-file":
		cfg.TokenFile = value
	case "zone":
		cfg.Zone = value
	case "timeout":
		cfg.Timeout, err = time.ParseDuration(value)
		if err != nil || cfg.Timeout <= 0 {
			return fmt.Errorf("timeout %q: must be a positive duration, such as 10s", value)
		}
	default:
		return fmt.Errorf("unknown option %q; the options are tls, cert, pin, known-nodes, "+
			"token-file, timeout and zone", name)
	}

	switch {
	case len(values) > 1:
		return fmt.Errorf("option %s is repeated", name)
	case value == "":
		// An unset variable in "pin=$PIN" must not select the known-nodes file instead.
		return fmt.Errorf("option %s has no value", name)
	}
	return nil
}

// hostName matches DNS names and IPv4 addresses. Container names may contain underscores.
var hostName = regexp.MustCompile(`^[\w.-]+$`)

// parseAddress returns addr as host:port. It does not change the spelling of the host, because the
// address is the key of the node's entry in the known-nodes file.
func parseAddress(addr string) (string, error) {
	addr = strings.TrimSpace(addr)
	full := addr
	if !strings.Contains(addr, ":") || strings.HasSuffix(addr, "]") {
		full += ":" + defaultPort
	}
	host, port, err := net.SplitHostPort(full)
	if err != nil || !isHost(host) {
		return "", fmt.Errorf("address %q: must be host or host:port, with an IPv6 host in "+
			"brackets", addr)
	}
	n, err := strconv.ParseUint(port, 10, 16)
	if err != nil || n == 0 {
		return "", fmt.Errorf("address %q: the port must be a number from 1 to 65535", addr)
	}
	return net.JoinHostPort(host, strconv.FormatUint(n, 10)), nil
}

// isHost reports whether host is a host name or an IP address with an optional zone.
func isHost(host string) bool {
	if ip, err := netip.ParseAddr(host); err == nil {
		return ip.Zone() == "" || hostName.MatchString(ip.Zone())
	}
	return hostName.MatchString(host)
}
