package s3

import (
	"cmp"
	"errors"
	"fmt"
	"net/url"
	"regexp"
	"strings"

	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/credentials"
	"github.com/minio/minio-go/v7/pkg/encrypt"
	"github.com/minio/minio-go/v7/pkg/s3utils"
)

// Options selects an S3 endpoint, bucket and prefix, and configures access to them.
type Options struct {
	Bucket   string
	Prefix   string                   // prepended to every object name; may be empty
	Endpoint string                   // http://HOST:PORT or https://HOST; empty for AWS
	Region   string                   // if empty, DefaultRegion or discovered from the store
	Keys     *credentials.Credentials // see [Keys]

	// DefaultRegion is tried first if neither Region nor the endpoint's host names a region. Unlike
	// Region, it is replaced when the store reports that the bucket is elsewhere.
	DefaultRegion string

	// Addressing is "path" (HOST/BUCKET) or "virtual" (BUCKET.HOST). Empty selects virtual for
	// Amazon, Google and Alibaba, and path for all other stores.
	Addressing string

	// Encryption is the server-side encryption that uploads request: "AES256" or "aws:kms". Empty
	// leaves it to the bucket's default.
	Encryption string

	// KMSKeyID selects the key for "aws:kms". If it is set, Encryption defaults to "aws:kms".
	KMSKeyID string

	// StorageClass is the class of new objects, such as STANDARD_IA. Archive classes are refused.
	StorageClass string

	// CAFile names a PEM file with CA certificates to trust in addition to the system's.
	CAFile string
}

const amazon = "https://s3.amazonaws.com"

var addressings = map[string]minio.BucketLookupType{
	"": minio.BucketLookupAuto, "path": minio.BucketLookupPath, "virtual": minio.BucketLookupDNS,
}

// Check validates the options. Its errors never quote the endpoint, which might contain a secret.
func (o *Options) Check() error {
	if _, err := o.endpoint(); err != nil {
		return err
	}
	_, err := o.putOptions()
	return err
}

// endpoint validates the options that locate the bucket, and returns the endpoint's URL.
func (o *Options) endpoint() (*url.URL, error) {
	at, err := url.Parse(cmp.Or(o.Endpoint, amazon))
	if err != nil || !isHTTPHost(at) || !endsAfterHost(at) {
		return nil, errors.New(
			"the object store endpoint must be http://HOST:PORT or https://HOST, without a path")
	}
	if err := s3utils.CheckValidBucketName(o.Bucket); err != nil {
		return nil, fmt.Errorf("s3://%s: %w", o.Bucket, err)
	}
	if _, ok := addressings[o.Addressing]; !ok {
		return nil, errors.New("the object store addressing style must be path or virtual")
	}
	return at, nil
}

// isHTTPHost reports whether u is an HTTP or HTTPS URL with a host and without a user.
func isHTTPHost(u *url.URL) bool {
	isHTTP := u.Scheme == "http" || u.Scheme == "https"
	return isHTTP && u.Host != "" && u.User == nil
}

// endsAfterHost reports whether u has no path, query or fragment.
func endsAfterHost(u *url.URL) bool {
	return strings.Trim(u.Path, "/") == "" && u.RawQuery == "" && u.Fragment == ""
}

// headerValue matches what may be sent as a storage class or a key ID.
var headerValue = regexp.MustCompile(`^[!-~]*$`)

// putOptions checks the options for uploads and converts them.
func (o *Options) putOptions() (put minio.PutObjectOptions, err error) {
	// One request makes the object appear atomically, and the MD5 lets the server verify it.
	put = minio.PutObjectOptions{DisableMultipart: true, SendContentMd5: true,
		StorageClass: o.StorageClass}
	switch {
	case !headerValue.MatchString(o.StorageClass + o.KMSKeyID):
		err = errors.New("a storage class and a KMS key ID must be ASCII without spaces")
	case isArchive(o.StorageClass):
		err = fmt.Errorf("objects of the storage class %s cannot be read directly: choose a class "+
			"with instant access, such as STANDARD_IA or GLACIER_IR", o.StorageClass)
	case o.Encryption == "aws:kms", o.Encryption == "" && o.KMSKeyID != "":
		put.ServerSideEncryption, err = encrypt.NewSSEKMS(o.KMSKeyID, nil)
	case o.Encryption == "AES256" && o.KMSKeyID == "":
		put.ServerSideEncryption = encrypt.NewSSE()
	case o.Encryption != "":
		err = errors.New("server-side encryption must be AES256 or aws:kms, and only aws:kms " +
			"takes a key ID")
	}

	return put, err
}

// isArchive reports whether objects of a storage class must be restored before they can be read.
// ARCHIVE is not among them, because Google's class of that name is readable at once.
func isArchive(class string) bool {
	return strings.EqualFold(class, "GLACIER") || strings.EqualFold(class, "DEEP_ARCHIVE")
}
