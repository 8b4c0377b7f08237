package tierurl

import (
	"cmp"
	"errors"
	"io/fs"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"unicode"
	"unicode/utf8"

	"kvd/lsm/tier/s3"
)

// Contains reports whether the second URL names the same store as root, or a location below it. The
// result is false if either URL is invalid or ambiguous, so the second one may be untrusted.
//
// A directory must be below root both as written and after symbolic links are resolved. Neither
// directory needs to exist. A location in S3 must have the same bucket, endpoint and options as
// root, because each option can change who receives the data or who can decrypt it. Its prefix must
// be that of root, or continue it after a slash. On Windows, junctions are not resolved.
func Contains(root, where string) bool {
	if Check(root) != nil || Check(where) != nil {
		return false
	}
	if root == where {
		return true
	}

	outer, _ := parse(root) // Check has parsed both
	inner, _ := parse(where)
	if outer.dir != "" || inner.dir != "" {
		return outer.dir != "" && inner.dir != "" && containsDir(outer.dir, inner.dir)
	}

	// A URL that gives an option twice is ambiguous.
	return !inner.hasRepeats && containsPrefix(outer.s3.Prefix, inner.s3.Prefix) &&
		isSameBucket(outer.s3, inner.s3)
}

// isSameBucket reports whether two valid locations have the same bucket, endpoint and options.
func isSameBucket(a, b s3.Options) bool {
	// Two locations without an endpoint have the same one. If it is in doubt, Open says why.
	if a.Endpoint != "" || b.Endpoint != "" {
		var errA, errB error
		a.Endpoint, errA = endpointOf(a)
		b.Endpoint, errB = endpointOf(b)
		if errA != nil || errB != nil {
			return false
		}
	}
	return bucketOf(a) == bucketOf(b)
}

// containsDir reports whether dir is root or lies below it. It removes ".." before it resolves
// links, as tier.OpenDir and checkpoints do. It rejects a link that leads into root from outside,
// because the link's owner could redirect it after the check.
func containsDir(root, dir string) bool {
	root = filepath.Clean(root)
	dir = filepath.Clean(dir)
	realRoot, err := resolve(root)
	if err != nil || (!isBelow(root, dir) && !isBelow(realRoot, dir)) {
		return false
	}
	realDir, err := resolve(dir)
	return err == nil && isBelow(realRoot, realDir)
}

// isBelow reports whether path is root or inside it. Both must be clean.
func isBelow(root, path string) bool {
	const separator = string(filepath.Separator)
	return path == root || strings.HasPrefix(path, strings.TrimSuffix(root, separator)+separator)
}

// resolve follows the symbolic links in the part of a clean, absolute path that exists. A dangling
// link is an error.
func resolve(path string) (string, error) {
	for existing := path; ; existing = filepath.Dir(existing) {
		isRoot := existing == filepath.Dir(existing)
		_, err := os.Lstat(existing)
		if errors.Is(err, fs.ErrNotExist) && !isRoot {
			continue
		}
		if err != nil {
			return "", err
		}
		target, err := filepath.EvalSymlinks(existing)
		return filepath.Join(target, path[len(existing):]), err
	}
}

// bucketOf normalizes o, which must be valid, and clears its prefix. Two results are equal if they
// name the same bucket with the same endpoint and options.
func bucketOf(o s3.Options) s3.Options {
	at, _ := url.Parse(cmp.Or(o.Endpoint, "https://s3.amazonaws.com"))
	if at == nil { // the environment names an invalid endpoint, so the store cannot be opened
		at = &url.URL{}
	}
	defaultPort := map[string]string{"http": ":80", "https": ":443"}[at.Scheme]
	o.Endpoint = at.Scheme + "://" + lowerASCII(strings.TrimSuffix(at.Host, defaultPort))
	if o.KMSKeyID != "" {
		o.Encryption = "aws:kms"
	}
	o.Prefix = ""
	return o
}

// lowerASCII converts only ASCII letters to lower case, because Unicode case folding would make
// distinct host names equal.
func lowerASCII(s string) string {
	b := []byte(s)
	for i, c := range b {
		if 'A' <= c && c <= 'Z' {
			b[i] += 'a' - 'A'
		}
	}
	return string(b)
}

// containsPrefix reports whether prefix equals root, or continues it with plain segments. Neither
// has a leading or trailing slash.
func containsPrefix(root, prefix string) bool {
	if prefix == root {
		return true
	}

	if root != "" {
		root += "/"
	}

	rest, ok := strings.CutPrefix(prefix, root)
	if !ok {
		return false
	}

	for segment := range strings.SplitSeq(rest, "/") {
		if !isPlainSegment(segment) {
			return false
		}
	}
	return true
}

// isPlainSegment reports whether every server takes a segment of an object name literally. S3 does
// so for any segment, but proxies and stores that are backed by files may resolve "..", decode a
// second time, or treat a backslash or a semicolon as a separator.
func isPlainSegment(s string) bool {
	return strings.Trim(s, ". ") != "" && utf8.ValidString(s) && !strings.ContainsAny(s, `%\;`) &&
		!strings.ContainsFunc(s, unicode.IsControl)
}
