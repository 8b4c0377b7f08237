// Package tierurl opens an object store from a URL in one of these forms:
//
//	s3://BUCKET/PREFIX                                      Amazon S3
//	s3://BUCKET/PREFIX?endpoint=https://HOST&region=REGION  any other S3-compatible store
//	file:///DIR, or /DIR                                    a directory
//
// An S3 URL also accepts the options addressing=path or virtual, sse=AES256 or aws:kms,
// sse-kms-key-id=KEY and storage-class=CLASS. See [s3.Options].
//
// A URL never contains credentials. See [s3.Keys] for how they are found.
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

// Open opens the store at a URL. If an S3 URL has no endpoint, Open uses [s3.DefaultEndpoint]. If
// it has no region, Open first tries AWS_REGION or AWS_DEFAULT_REGION. AWS_CA_BUNDLE names a file
// with additional CA certificates.
func Open(where string) (tier.Store, error) {
	p, err := parse(where)
	if err != nil {
		return nil, err
	}
	if p.dir != "" {
		return tier.OpenDir(p.dir)
	}

	p.s3.Keys, err = s3.Keys()
	if err != nil {
		return nil, err
	}
	p.s3.Endpoint, err = endpointOf(p.s3)
	if err != nil {
		return nil, err
	}

	env := os.Getenv
	p.s3.DefaultRegion = cmp.Or(env("AWS_REGION"), env("AWS_DEFAULT_REGION"))
	p.s3.CAFile = env("AWS_CA_BUNDLE")
	return s3.Open(p.s3)
}

// endpointOf returns the endpoint that a URL or the environment names, or "" for Amazon S3.
func endpointOf(o s3.Options) (string, error) {
	if o.Endpoint != "" {
		return o.Endpoint, nil
	}
	return s3.DefaultEndpoint()
}

// Check validates a URL without opening the store.
func Check(where string) error {
	p, err := parse(where)
	if err != nil || p.dir != "" {
		return err
	}
	return p.s3.Check()
}

// location is a parsed URL. It names a directory if dir is set, and otherwise a bucket.
type location struct {
	dir string
	s3  s3.Options

	hasRepeats bool // an option is given more than once; the first value is used
}

const forms = "must be s3://BUCKET/PREFIX, file:///DIR or /DIR"

// parse parses a URL. Its errors do not quote the URL, because it might contain a secret.
func parse(where string) (p location, err error) {
	if filepath.IsAbs(where) {
		return location{dir: where}, nil
	}
	if !strings.Contains(where, "://") {
		return p, errors.New("the object store URL " + forms)
	}

	u, err := url.Parse(where)
	switch {
	case err != nil:
		return p, errors.New("cannot parse the object store URL: it " + forms)
	case u.User != nil:
		return p, errors.New("the object store URL must not contain credentials; set " +
			"AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")
	case u.Scheme == "file":
		isLocal := u.Host == "" || u.Host == "localhost"
		if !isLocal || u.Path == "" || u.RawQuery != "" {
			return p, errors.New(
				"a directory URL must have the form file:///DIR, with three slashes")
		}
		if dir := u.Path[1:]; filepath.VolumeName(dir) != "" { // file:///C:/DIR on Windows
			return location{dir: dir}, nil
		}
		return location{dir: u.Path}, nil
	case u.Scheme != "s3":
		return p, fmt.Errorf("unsupported object store scheme %s://; the URL %s", u.Scheme, forms)
	case u.Host == "":
		return p, errors.New("the object store URL has no bucket; use s3://BUCKET/PREFIX")
	}

	query, err := url.ParseQuery(u.RawQuery)
	if err != nil {
		return p, errors.New("cannot parse the query string of the object store URL")
	}

	p.s3 = s3.Options{Bucket: u.Host, Prefix: strings.Trim(u.Path, "/")}
	for name, values := range query {
		p.hasRepeats = p.hasRepeats || len(values) > 1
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
			return p, fmt.Errorf("unknown option %s= in the object store URL; the options are "+
				"endpoint=, region=, addressing=, sse=, sse-kms-key-id= and storage-class=", name)
		}
	}

	return p, nil
}
