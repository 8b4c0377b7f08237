package s3

import (
	"context"
	"crypto/tls"
	"encoding/xml"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net"
	"net/http"
	"os/exec"
	"regexp"
	"strings"

	"github.com/minio/minio-go/v7/pkg/credentials"
)

// This file has the HTTP client with which temporary credentials are fetched from a provider, such
// as the AWS token service or a container's agent (see keysources.go). Requests and responses carry
// secrets, so the client follows no redirect, and errors are shown only if they are known to be
// safe.

// route says whether requests to a provider of credentials honor HTTPS_PROXY and HTTP_PROXY.
type route bool

const (
	viaProxy route = true
	direct   route = false // a proxy would see the credentials, or return those of its own machine
)

// providerTransport returns the transport for one exchange with a provider. Tests wrap it so that
// it refuses all addresses but loopback.
var providerTransport = func(caFile string, r route) (http.RoundTripper, error) {
	t, err := newTransport(caFile)
	if err != nil {
		return nil, safeError(err.Error())
	}
	t.DisableKeepAlives = true
	if r == direct {
		t.Proxy = nil
	}
	return t, nil
}

// runProvider runs a provider of minio-go with an HTTP client of its own.
func (e environment) runProvider(ctx context.Context, p credentials.Provider, r route) (
	credentials.Value, error) {
	t, err := providerTransport(e.caFile, r)
	if err != nil {
		return credentials.Value{}, err
	}
	return p.RetrieveWithCredContext(
		&credentials.CredContext{Context: ctx, Client: &http.Client{Transport: onlySuccess{t}}})
}

// onlySuccess turns every status other than 200 into an error. As a result, no redirect can take a
// token to another host, and the text of a response, which may repeat a token, is never quoted.
type onlySuccess struct{ next http.RoundTripper }

// maxProviderBytes limits the response of a provider. Credentials take a few kilobytes.
const maxProviderBytes = 1 << 20

// errorCode matches the error codes of the token service, such as ExpiredTokenException.
var errorCode = regexp.MustCompile(`^[A-Za-z]{1,48}$`)

// RoundTrip implements http.RoundTripper.
func (o onlySuccess) RoundTrip(r *http.Request) (*http.Response, error) {
	response, err := o.next.RoundTrip(r)
	if err != nil {
		return nil, err
	}

	response.Body = http.MaxBytesReader(nil, response.Body, maxProviderBytes)
	if response.StatusCode == http.StatusOK {
		return response, nil
	}
	defer response.Body.Close()

	// An empty token makes minio-go fall back to IMDSv1, the version of the EC2 instance metadata
	// service that has no session tokens.
	if lacksSessionTokens(r, response.StatusCode) {
		return &http.Response{StatusCode: http.StatusOK, Body: http.NoBody, Request: r}, nil
	}

	var body struct {
		Code string `xml:"Error>Code"`
	}
	text := fmt.Sprintf("%s responded with HTTP status %d", r.URL.Host, response.StatusCode)
	if xml.NewDecoder(response.Body).Decode(&body) == nil && errorCode.MatchString(body.Code) {
		text += " (" + body.Code + ")"
	}
	return nil, safeError(text)
}

// lacksSessionTokens reports whether status is the response of an instance metadata service that
// supports only IMDSv1. The AWS SDKs fall back to that version after the same statuses.
func lacksSessionTokens(r *http.Request, status int) bool {
	isTokenRequest := r.Method == http.MethodPut &&
		strings.HasSuffix(r.URL.Path, credentials.TokenPath)
	isUnsupported := status == http.StatusForbidden || status == http.StatusNotFound ||
		status == http.StatusMethodNotAllowed
	return isTokenRequest && isUnsupported
}

// safeError is an error whose text is known to contain no secret.
type safeError string

func (e safeError) Error() string { return string(e) }

func safef(format string, args ...any) error { return safeError(fmt.Sprintf(format, args...)) }

// describe explains the failure of a provider. It quotes only errors of known types, because the
// others may contain a part of a response, of a file or of a secret URL.
func describe(err error) string {
	if e, ok := errors.AsType[safeError](err); ok {
		return e.Error()
	}
	if errors.Is(err, context.DeadlineExceeded) {
		return "no response in time"
	}
	if e, ok := errors.AsType[*fs.PathError](err); ok {
		return e.Error()
	}
	if e, ok := errors.AsType[*net.OpError](err); ok {
		return e.Error()
	}
	if e, ok := errors.AsType[*tls.CertificateVerificationError](err); ok {
		return e.Error()
	}
	if e, ok := errors.AsType[*exec.ExitError](err); ok {
		return e.Error()
	}
	if errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) {
		return "the response is empty or truncated"
	}
	return "a token or a response is missing, expired or invalid"
}
