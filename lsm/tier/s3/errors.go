package s3

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"

	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/credentials"

	"kvd/lsm/tier"
)

// reasons maps S3 error codes to messages for the user.
var reasons = map[string]string{
	minio.NoSuchBucket: "no such bucket; create it or correct its name",

	"InvalidAccessKeyId":    wrongKeys,
	"SignatureDoesNotMatch": wrongKeys,
	"ExpiredToken":          expired,
	"ExpiredTokenException": expired,
	"InvalidToken":          wrongToken,
	minio.AccessDenied:      "access denied; check the permissions of the access key",
	"RequestTimeTooSkewed":  "the clocks of this machine and the object store differ too much",
	"QuotaExceeded":         "the bucket's quota is exceeded",
	"XMinioStorageFull":     "the object store is out of space",
}

const (
	wrongKeys = "the object store rejected the credentials; check AWS_ACCESS_KEY_ID and " +
		"AWS_SECRET_ACCESS_KEY"
	wrongToken = "the object store rejected the session token; check AWS_SESSION_TOKEN"
	expired    = "the session token has expired; obtain new credentials"
)

// isWrongRegion reports whether a request was signed for, or sent to, a region other than the
// bucket's.
func isWrongRegion(r minio.ErrorResponse) bool {
	switch r.Code {
	case "AuthorizationHeaderMalformed", "InvalidRegion", "InvalidRegionName", "PermanentRedirect",
		"IllegalLocationConstraintException":
		return true
	}
	return r.StatusCode == http.StatusMovedPermanently && r.Region != ""
}

// translatePut is translate for an upload, which a bucket policy may deny for additional reasons.
func (s *Store) translatePut(ctx context.Context, name string, err error) error {
	explained := s.translate(ctx, name, err)
	if minio.ToErrorResponse(err).Code != minio.AccessDenied {
		return explained
	}
	return fmt.Errorf("%w; if the bucket policy requires an encryption header or a storage "+
		"class, set sse=, sse-kms-key-id= or storage-class= in the URL", explained)
}

// translate maps a client error to the errors of [tier.Store], with a message for the user. It
// includes nothing from the request except the object name.
func (s *Store) translate(ctx context.Context, name string, err error) error {
	if err == nil {
		return nil
	}

	at := s.where
	if name != "" {
		at += ": " + s.prefix + name
	}
	if errors.Is(ctx.Err(), context.Canceled) {
		return fmt.Errorf("%s: %w", at, context.Canceled)
	}

	response, isResponse := errors.AsType[minio.ErrorResponse](err)
	if !isResponse {
		return fmt.Errorf("%s: %w", at, transportError(err))
	}

	busy := response.StatusCode >= http.StatusInternalServerError ||
		response.StatusCode == http.StatusTooManyRequests ||
		response.StatusCode == http.StatusRequestTimeout ||
		response.Code == "RequestTimeout" // Amazon sends it with status 400

	reason, known := reasons[response.Code]
	switch {
	case response.Code == minio.NoSuchKey:
		return fmt.Errorf("%s: %w", at, tier.ErrNotFound)
	case response.StatusCode == http.StatusRequestedRangeNotSatisfiable:
		return fmt.Errorf("%s: the requested range is past the end of the object: %w",
			at, io.ErrUnexpectedEOF)
	case response.Code == "InvalidObjectState":
		return fmt.Errorf("%s: %w; restore it with the provider's tools and remove the lifecycle "+
			"rule that archives it", at, tier.ErrArchived)
	case isWrongRegion(response):
		return fmt.Errorf("%s: the bucket is in another region: set region=%s in the URL", at,
			cmp.Or(response.Region, "REGION"))
	case response.Code == "PathStyleDomainForbidden", response.Code == "SecondLevelDomainForbidden":
		return fmt.Errorf("%s: the store requires the bucket in the host name: set "+
			"addressing=virtual in the URL", at)
	case reason == expired && s.expireKeys(ctx):
		return fmt.Errorf("%s: %w: the temporary credentials have expired and will be renewed", at,
			tier.ErrAway)
	case known:
		return fmt.Errorf("%s: %s", at, reason)
	case busy:
		return fmt.Errorf("%s: %w: %s", at, tier.ErrAway, response.Code)
	}

	return fmt.Errorf("%s: the object store rejected the request: %s (%s)",
		at, response.Message, response.Code)
}

// expireKeys makes the next request fetch new credentials. It reports false if the credentials have
// no expiry time, which means that their source cannot renew them.
func (s *Store) expireKeys(ctx context.Context) bool {
	v, err := s.options.Keys.GetWithContext(&credentials.CredContext{Context: ctx})
	if err == nil && v.Expiration.IsZero() {
		return false
	}
	s.options.Keys.Expire()
	return true
}

// transportError translates an error that is not an S3 error response. TLS configuration errors are
// permanent. All others become tier.ErrAway.
func transportError(err error) error {
	if request, ok := errors.AsType[*url.Error](err); ok {
		err = request.Err // drop the URL, which is long
	}

	_, untrusted := errors.AsType[*tls.CertificateVerificationError](err)
	_, unknownCA := errors.AsType[x509.UnknownAuthorityError](err)
	switch {
	case unknownCA:
		return fmt.Errorf("%w: to trust a private CA, set AWS_CA_BUNDLE or SSL_CERT_FILE to a "+
			"file with its certificate", err)
	case untrusted:
		return err
	case err.Error() == "http: server gave HTTP response to HTTPS client":
		return errors.New(
			"the object store does not use TLS; use an endpoint that starts with http://")
	case errors.Is(err, io.ErrUnexpectedEOF):
		// Not wrapped: to callers that error means that the object is too short.
		return fmt.Errorf("%w: the response was truncated", tier.ErrAway)
	}

	return fmt.Errorf("%w: %w", tier.ErrAway, err)
}
