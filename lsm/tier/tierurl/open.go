// Package tierurl opens an object store by its URL, as people write it on a command line:
//
//	s3://BUCKET/PREFIX                                      Amazon S3
//	s3://BUCKET/PREFIX?endpoint=https://HOST&region=REGION  any other S3-compatible store
//	file:///DIR, or /DIR                                    a directory
//
// An S3 URL may also have the options addressing=path or virtual, sse=AES256 or aws:kms,
// sse-kms-key-id=KEY and storage-class=CLASS: see [s3.Options].
//
// Access keys are no part of it: see [s3.Keys].
package tierurl

import (
	"cmp"
	"errors"
	"fmt"
	"net/url"
	"os"
	"path/filepath"
	"strings"

	"kvd/lsm/tier"
	"kvd/lsm/tier/s3"
)

// Open opens the store at a URL. The endpoint and the region of one for S3 may also come from the
// environment, AWS_ENDPOINT_URL_S3 or AWS_ENDPOINT_URL and AWS_REGION or AWS_DEFAULT_REGION.
// AWS_CA_BUNDLE names a file with additional CA certificates.
func Open(where string) (tier.Store, error) {
	p, err := parse(where)
	if err != nil {
		return nil, err
	}
	if p.dir != "" {
		return tier.OpenDir(p.dir)
	}
	keys, err := s3.Keys()
	if err != nil {
		return nil, err
	}
	p.s3.Keys = keys
	env := os.Getenv
	p.s3.Endpoint = cmp.Or(p.s3.Endpoint, env("AWS_ENDPOINT_URL_S3"), env("AWS_ENDPOINT_URL"))
	p.s3.DefaultRegion = cmp.Or(env("AWS_REGION"), env("AWS_DEFAULT_REGION"))
	p.s3.CAFile = env("AWS_CA_BUNDLE")
	return s3.Open(p.s3)
}

// Check says what is wrong with a URL. It opens nothing.
func Check(where string) error {
	p, err := parse(where)
	if err != nil || p.dir != "" {
		return err
	}
	return p.s3.Check()
}

// place is what a URL says: a directory, or else a bucket.
type place struct {
	dir string
	s3  s3.Options
}

const forms = "must be s3://BUCKET/PREFIX, file:///DIR or /DIR"

// parse reads a URL. Its errors do not repeat it: somebody may have written a secret into it.
func parse(where string) (p place, err error) {
	if filepath.IsAbs(where) {
		return place{dir: where}, nil
	}
	if !strings.Contains(where, "://") {
		return p, errors.New("an object store " + forms)
	}
	u, err := url.Parse(where)
	switch {
	case err != nil:
		return p, errors.New("the URL of an object store cannot be read: it " + forms)
	case u.User != nil:
		return p, errors.New("the URL of an object store has no room for access keys: set " +
			"AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")
	case u.Scheme == "file":
		if u.Host != "" && u.Host != "localhost" || u.Path == "" || u.RawQuery != "" {
			return p, errors.New("the URL of a directory has three slashes: file:///DIR")
		}
		return place{dir: u.Path}, nil
	case u.Scheme != "s3":
		return p, fmt.Errorf("there is no object store for %s:// : its URL %s", u.Scheme, forms)
	case u.Host == "":
		return p, errors.New("the URL of an object store names no bucket: s3://BUCKET/PREFIX")
	}
	query, err := url.ParseQuery(u.RawQuery)
	if err != nil {
		return p, errors.New("what follows ? in the URL of an object store cannot be read")
	}
	p.s3 = s3.Options{Bucket: u.Host, Prefix: strings.Trim(u.Path, "/")}
	for name, values := range query {
		switch name {
		case "endpoint":
			p.s3.Endpoint = values[0]
			if !strings.Contains(p.s3.Endpoint, "://") {
				p.s3.Endpoint = "https://" + p.s3.Endpoint
			}
		case "region":
			p.s3.Region = values[0]
		case "addressing":
			p.s3.Addressing = values[0]
		case "sse":
			p.s3.Encryption = values[0]
		case "sse-kms-key-id":
			p.s3.KMSKeyID = values[0]
		case "storage-class":
			p.s3.StorageClass = values[0]
		default:
			return p, fmt.Errorf("the URL of an object store has the options endpoint=, region=, "+
				"addressing=, sse=, sse-kms-key-id= and storage-class=, and not %s=", name)
		}
	}
	return p, nil
}
