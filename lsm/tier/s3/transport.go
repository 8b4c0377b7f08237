package s3

import (
	"bytes"
	"context"
	"crypto/x509"
	"encoding/xml"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"time"

	"github.com/minio/minio-go/v7"

	"kvd/lsm/smallfile"
	"kvd/lsm/tier/s3/internal/network"
)

// transport is the part of [http.Transport] that a Store uses.
type transport interface {
	http.RoundTripper
	CloseIdleConnections()
}

// newTransport returns a transport that trusts the system's CAs and those in caFile, if given.
func newTransport(caFile string) (*http.Transport, error) {
	t, err := minio.DefaultTransport(true)
	if err != nil {
		return nil, err
	}

	t.DialContext = dial
	if caFile == "" {
		return t, nil
	}

	certificates, err := smallfile.Read(caFile)
	if err != nil {
		return nil, fmt.Errorf("read the CA bundle of the object store: %w", err)
	}

	roots := t.TLSClientConfig.RootCAs // non-nil if SSL_CERT_FILE is set
	if roots == nil {
		roots, err = x509.SystemCertPool()
		if err != nil {
			roots = x509.NewCertPool()
		}
	}

	if !roots.AppendCertsFromPEM(certificates) {
		return nil, fmt.Errorf("the CA bundle %s contains no PEM certificate", caFile)
	}
	t.TLSClientConfig.RootCAs = roots
	return t, nil
}

// validating turns responses that did not come from an S3 server into transport errors, which are
// retried and end as tier.ErrAway. Without it, minio-go would take a proxy's own 404 for "no such
// object", and any well-formed page with status 200 for an empty listing.
type validating struct{ next http.RoundTripper }

// peekBytes is how much of a response body is examined.
const peekBytes = 64 << 10

// RoundTrip implements http.RoundTripper.
func (v validating) RoundTrip(r *http.Request) (*http.Response, error) {
	response, err := v.next.RoundTrip(r)
	if err != nil {
		return nil, err
	}

	isListing := response.StatusCode == http.StatusOK && r.URL.Query().Has("list-type")
	if !isListing && response.StatusCode != http.StatusNotFound {
		return response, nil
	}

	body := response.Body
	start, err := io.ReadAll(io.LimitReader(body, peekBytes))
	switch {
	case err != nil:
		// The body could not be read, which is a transport error already.
	case isListing && !isS3Listing(start):
		err = errors.New("the response is not an S3 listing" + checkProxy)
	case !isListing && !isS3Error(start):
		err = errors.New("HTTP 404 without an S3 error code" + checkProxy)
	}

	if err != nil {
		_ = body.Close() // it was only read
		return nil, err
	}

	// Put the examined bytes back in front of the rest of the body.
	response.Body = struct {
		io.Reader
		io.Closer
	}{io.MultiReader(bytes.NewReader(start), body), body}
	return response, nil
}

const checkProxy = ": check the endpoint and any proxy in front of it"

func isS3Error(body []byte) bool {
	var e minio.ErrorResponse
	return xml.Unmarshal(body, &e) == nil && e.Code != ""
}

// isS3Listing examines the root element, given the start of a document.
func isS3Listing(start []byte) bool {
	for d := xml.NewDecoder(bytes.NewReader(start)); ; {
		token, err := d.Token()
		if err != nil {
			return false
		}
		if root, ok := token.(xml.StartElement); ok {
			// Servers use ListBucketResult, ListBucketV2Result or ListObjectsV2Output.
			return strings.HasPrefix(root.Name.Local, "List") &&
				root.Name.Local != "ListAllMyBucketsResult"
		}
	}
}

// idleTimeout is how long a connection may transfer nothing in either direction. Unlike a request
// timeout, it tolerates a slow store and still detects a dead one.
const idleTimeout = time.Minute

// dial opens a connection that fails after idleTimeout without traffic.
func dial(ctx context.Context, protocol, addr string) (net.Conn, error) {
	c, err := network.Dial(ctx, protocol, addr)
	if err != nil {
		return nil, err
	}
	return &idleTimeoutConn{c}, nil
}

// idleTimeoutConn extends both deadlines on every read and write. Writes must extend the read
// deadline too, because the transport is already waiting for the response during a long upload.
type idleTimeoutConn struct{ net.Conn }

func (c *idleTimeoutConn) Read(p []byte) (int, error) {
	if err := c.SetDeadline(time.Now().Add(idleTimeout)); err != nil {
		return 0, err
	}
	return c.Conn.Read(p)
}

func (c *idleTimeoutConn) Write(p []byte) (int, error) {
	if err := c.SetDeadline(time.Now().Add(idleTimeout)); err != nil {
		return 0, err
	}
	return c.Conn.Write(p)
}
