package gate

import (
	"bytes"
	"context"
	"encoding/json"
	"net/url"
	"slices"
	"strings"
	"time"

	"kvd/lsm/kv"
	"kvd/replication/wire"
)

// hidden replaces text that the reader may not see.
const hidden = "(hidden)"

func (c *conn) serveStatus(ctx context.Context, req, dst []byte) ([]byte, error) {
	return c.serveRedacted(ctx, req, dst, redactStatus)
}

// serveRedacted serves any user a request whose response is a JSON object. Unless the user is an
// administrator, it passes the object through redact.
func (c *conn) serveRedacted(ctx context.Context, req, dst []byte,
	redact func(object map[string]any)) ([]byte, error) {
	if c.allow(administrator, req) == nil {
		return c.node.Call(ctx, req, dst)
	}
	if err := c.allow(anyUser, req); err != nil {
		return c.deny(dst, err), nil
	}

	resp, err := c.node.Call(ctx, req, nil)
	if err != nil {
		return dst, err
	}

	body, err := wire.DecodeResponse(resp)
	if err != nil {
		return append(dst, resp...), nil
	}

	var object map[string]any
	d := json.NewDecoder(bytes.NewReader(body))
	d.UseNumber() // a float64 would round 64-bit counters
	if err = d.Decode(&object); err == nil {
		redact(object)
		body, err = json.Marshal(object)
	}
	if err != nil {
		return refuse(dst, err), nil
	}
	return append(append(dst, byte(wire.StatusOK)), body...), nil
}

// redactStatus removes keys, paths and URLs from a replication.Status. It deletes every field that
// it does not know, so a new field is private until it is listed here.
func redactStatus(status map[string]any) {
	engine, _ := status["engine"].(map[string]any)
	state, _ := engine["State"].(string)
	for name, value := range status {
		switch name {
		case "version", "time", "uptime_seconds", "draining", "requests", "disk_free_bytes",
			"transport", "cluster", "health":
			// Every user may see these fields.
		case "engine", "backup":
			status[name] = hideText(value)
		default:
			delete(status, name)
		}
	}
	if engine != nil {
		engine["State"] = publicState(state)
	}
}

// publicState reduces the state of the storage engine to the part by which clients classify it. The
// rest is an error message, which may contain paths.
func publicState(state string) string {
	if state == "healthy" { // wire value
		return state
	}
	for _, kind := range []error{kv.ErrDiskFull, kv.ErrSuspended, kv.ErrReadOnly, kv.ErrClosed} {
		if strings.Contains(state, kind.Error()) {
			return "lsm: " + kind.Error() // wire value
		}
	}
	return hidden
}

// hideText replaces the strings in a JSON value, except empty ones and times. A client can then
// still tell whether an error has occurred.
func hideText(value any) any {
	switch v := value.(type) {
	case string:
		if _, err := time.Parse(time.RFC3339, v); err != nil && v != "" {
			return hidden
		}
	case []any:
		for i := range v {
			v[i] = hideText(v[i])
		}
	case map[string]any:
		for name := range v {
			v[name] = hideText(v[name])
		}
	}
	return value
}

// redactMembers removes the cluster-wide settings, which include the backup URL, from a
// wire.ClusterMembers. Like redactStatus, it deletes every field that it does not know.
func redactMembers(members map[string]any) {
	for name := range members {
		switch name {
		case "turn", "epoch", "line", "paused", "replicas", "members", "progress", "waits",
			"buckets", "standalone", "legacy_layout", "level":
			// Every user may see these fields.
		default:
			delete(members, name)
		}
	}
}

// publicOptions are the options of an object store URL that hold no secret.
var publicOptions = []string{"region", "addressing", "sse", "sse-kms-key-id", "storage-class"}

// withoutSecrets returns a path or URL for the audit log, and reports whether it has removed
// anything. A valid URL of an object store has no secret, but a user may mistakenly put one there.
func withoutSecrets(location string) (clean string, hadSecret bool) {
	if strings.HasPrefix(location, "/") || !strings.ContainsAny(location, "@?#") {
		return location, false
	}

	u, err := url.Parse(location)
	if err != nil || u.Opaque != "" {
		return hidden, true
	}

	options, err := url.ParseQuery(u.RawQuery)
	hadSecret = err != nil || u.User != nil || u.Fragment != ""
	for name, values := range options {
		for i := range values {
			isSecret := !slices.Contains(publicOptions, name)
			if name == "endpoint" {
				values[i], isSecret = withoutSecrets(values[i])
			} else if isSecret {
				values[i] = hidden
			}
			hadSecret = hadSecret || isSecret
		}
	}

	if !hadSecret {
		return location, false
	}

	u.User = nil
	u.Fragment = ""
	u.RawQuery = options.Encode()
	return u.String(), true
}
