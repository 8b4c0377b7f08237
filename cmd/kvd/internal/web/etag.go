package web

import (
	"encoding/base64"
	"errors"
	"net/http"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"kvd/replication/client"
	"kvd/replication/wire"
)

// In a linearizable bucket, the ETag of a key is its version number, and If-Match and If-None-Match
// make a write conditional. In other buckets, the ETag is the causal context in base64, which never
// begins with a digit. If-Match then selects the values that a write replaces, and never fails.

// tagOf returns the ETag for what was read or written, "" if there is none.
func tagOf(context []byte, version uint64) string {
	_, isVersion := wire.VersionOf(context)
	switch {
	case isVersion || version > 0:
		return versionTag(version)
	case len(context) > 0:
		return `"` + base64.RawURLEncoding.EncodeToString(context) + `"`
	}
	return ""
}

func versionTag(version uint64) string { return `"` + strconv.FormatUint(version, 10) + `"` }

func setETag(w http.ResponseWriter, tag string) {
	if tag != "" {
		w.Header().Set("ETag", tag)
	}
}

// match holds the parsed If-Match or If-None-Match header of a write.
type match struct {
	context     []byte           // causal context of the values to replace
	when        client.Condition // if isCondition
	isCondition bool
	versions    []uint64 // listed in If-Match, ascending; when holds the first
}

// apply makes a conditional write. If-Match may list several versions, but the store checks one at
// a time. If it fails and reports another version that is listed, the write is repeated on that
// one. Each version is tried at most once. The attempts are different requests, and the store
// refuses an idempotency key that is reused for another request, so each gets a key of its own.
func (m match) apply(idempotencyKey string,
	write func(client.Condition, string) (client.Written, error)) (client.Written, error) {
	done, err := write(m.when, idempotencyKey)
	for i := 1; i < len(m.versions); i++ {
		current, ok := errors.AsType[*client.ConditionError](err)
		if !ok || current.Version != m.versions[i] {
			continue
		}
		if idempotencyKey != "" {
			idempotencyKey += "\n" // no header contains this character
		}
		done, err = write(client.IfVersion(current.Version), idempotencyKey)
	}
	return done, err
}

// matchOf reads If-Match and If-None-Match.
func matchOf(r *http.Request) (m match, err error) {
	ifMatch := r.Header["If-Match"]
	ifNoneMatch := r.Header["If-None-Match"]
	switch {
	case len(ifMatch) > 0 && len(ifNoneMatch) > 0:
		return m, badRequest("If-Match and If-None-Match cannot be combined in a write")
	case len(ifNoneMatch) > 0 && strings.TrimSpace(strings.Join(ifNoneMatch, ", ")) != "*":
		return m, unsupported("a write with If-None-Match other than *")
	case len(ifNoneMatch) > 0:
		return match{when: client.IfAbsent, isCondition: true}, nil
	case len(ifMatch) == 0:
		return m, nil
	}

	count, last := 0, ""
	for tag := range listOf(r, "If-Match") {
		count, last = count+1, tag
		if version, err := strconv.ParseUint(originalTag(tag), 10, 64); err == nil {
			m.versions = append(m.versions, version)
		}
	}
	if count == 1 && bareTag(last) == "*" {
		return match{when: client.IfPresent, isCondition: true}, nil
	}

	if len(m.versions) > 0 { // other tags cannot match a versioned key
		slices.Sort(m.versions)
		m.versions = slices.Compact(m.versions)
		m.when = client.IfVersion(m.versions[0])
		m.isCondition = true
		return m, nil
	}

	if count == 1 {
		m.context, err = base64.RawURLEncoding.DecodeString(originalTag(last))
	}

	if err != nil || len(m.context) == 0 {
		return m, badRequest(
			"If-Match: must be the ETag of a response for the same key, a list of " +
				"versions, or *")
	}
	return m, nil
}

// isListed reports whether a conditional header lists the tag or *. An empty tag matches only *.
func isListed(r *http.Request, header, tag string) bool {
	tag = bareTag(tag)
	for listed := range listOf(r, header) {
		if listed == "*" || (tag != "" && (bareTag(listed) == tag || originalTag(listed) == tag)) {
			return true
		}
	}
	return false
}

// proxySuffix is what a proxy that compresses a response appends to its ETag. "-br" is recognised
// only after a version, because a context in base64 can well end in these three characters.
var proxySuffix = regexp.MustCompile(`^(\d+)-br$|-(?:gzip|deflate|zstd)$`)

// originalTag returns the bare tag that kvd has sent.
func originalTag(tag string) string { return proxySuffix.ReplaceAllString(bareTag(tag), "$1") }

// bareTag returns an ETag without its quotes. It tolerates a W/ prefix, which a proxy may add, and
// missing quotes, which a shell may have removed.
func bareTag(tag string) string {
	tag = strings.TrimPrefix(strings.TrimSpace(tag), "W/")
	if inner, ok := strings.CutPrefix(tag, `"`); ok {
		return strings.TrimSuffix(inner, `"`)
	}
	return tag
}
