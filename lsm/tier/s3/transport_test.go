package s3

import (
	"cmp"
	"errors"
	"io"
	"io/fs"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/iotest"
	"testing/synctest"

	"github.com/minio/minio-go/v7/pkg/credentials"

	"kvd/lsm/tier"
)

// inProcess is a transport that responds to every request itself. Nothing is resolved or dialled.
type inProcess func(*http.Request) (status int, body io.Reader)

func (inProcess) CloseIdleConnections() {}

func (f inProcess) RoundTrip(r *http.Request) (*http.Response, error) {
	status, body := f(r)
	response := httptest.NewRecorder().Result()
	response.StatusCode, response.Body, response.Request = status, io.NopCloser(body), r
	return response, nil
}

func openInProcess(t *testing.T, o Options, respond inProcess) *Store {
	t.Helper()
	o.Bucket, o.Keys = "bucket", credentials.NewStaticV4("id", "secret", "")
	s, err := open(o, respond)
	if err != nil {
		t.Fatal(err)
	}
	return s
}

func refusal(status int, code, region string) (int, io.Reader) {
	return status, strings.NewReader("<Error><Code>" + code + "</Code><Region>" + region + "</Region></Error>")
}

func listError(t *testing.T, s *Store) (last error) {
	for _, err := range s.List(t.Context(), "") {
		last = err
	}
	return last
}

// A proxy's 404 must not mean "no such object" or "deleted", its HTML page must not be an empty listing, and a
// truncated response must not mean an empty or short object.
func TestForeignResponsesSayNothingAboutObjects(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		status int
		body   string
		isCut  bool
	}{
		"404 text":           {404, "404 page not found", false},
		"404 empty":          {404, "", false},
		"404 HTML":           {404, "<html><body>Not Found</body></html>", false},
		"404 without code":   {404, "<Error></Error>", false},
		"404 cut off":        {404, "<Error><Co", true},
		"503 cut off":        {503, "<Error><Co", true},
		"400 timeout":        {400, "<Error><Code>RequestTimeout</Code></Error>", false},
		"200 HTML":           {200, "<html><body>Maintenance</body></html>", false},
		"200 error":          {200, "<Error><Code>InternalError</Code></Error>", false},
		"200 empty":          {200, "", false},
		"200 half of a list": {200, "<ListBucketResult><Contents><Key>a</Key></Contents>", false},
	} {
		synctest.Test(t, func(t *testing.T) {
			s := openInProcess(t, Options{Endpoint: "http://store.invalid", Region: "r"},
				func(*http.Request) (int, io.Reader) {
					if c.isCut {
						cut := iotest.ErrReader(io.ErrUnexpectedEOF)
						return c.status, io.MultiReader(strings.NewReader(c.body), cut)
					}
					return c.status, strings.NewReader(c.body)
				})
			results := map[string]error{"List": listError(t, s)}
			if c.status != http.StatusOK {
				_, results["Size"] = s.Size(t.Context(), "name")
				results["ReadAt"] = s.ReadAt(t.Context(), "name", make([]byte, 1), 0)
				results["Delete"] = s.Delete(t.Context(), "name")
			}
			for method, err := range results {
				if !errors.Is(err, tier.ErrAway) || errors.Is(err, tier.ErrNotFound) ||
					errors.Is(err, io.ErrUnexpectedEOF) {
					t.Errorf("%s, %s: %v", name, method, err)
				}
			}
		})
	}
}

// Requests for an Amazon endpoint must not go to the dual-stack host or to the region in the environment.
func TestRequestsGoToTheGivenEndpoint(t *testing.T) {
	t.Parallel()
	const regional = "https://s3.eu-west-1.amazonaws.com"
	for _, c := range []struct {
		options Options
		want    string
	}{
		{Options{Region: "eu-west-1"}, "bucket.s3.eu-west-1.amazonaws.com/name"},
		{Options{DefaultRegion: "eu-west-1"}, "bucket.s3.eu-west-1.amazonaws.com/name"},
		{Options{Endpoint: regional, DefaultRegion: "us-east-2"}, "bucket.s3.eu-west-1.amazonaws.com/name"},
		{Options{Endpoint: regional, Addressing: "path"}, "s3.eu-west-1.amazonaws.com/bucket/name"},
		{Options{Endpoint: "https://s3.dualstack.eu-west-1.amazonaws.com"},
			"bucket.s3.dualstack.eu-west-1.amazonaws.com/name"},
		{Options{Endpoint: "https://store.invalid", Region: "r"}, "store.invalid/bucket/name"},
		{Options{Endpoint: "https://store.invalid", Region: "r", Addressing: "virtual"}, "bucket.store.invalid/name"},
	} {
		got := ""
		s := openInProcess(t, c.options, func(r *http.Request) (int, io.Reader) {
			got = r.URL.Host + r.URL.Path
			return http.StatusNoContent, http.NoBody
		})
		if err := s.Delete(t.Context(), "name"); err != nil || got != c.want {
			t.Errorf("%+v: %s, want %s (%v)", c.options, got, c.want, err)
		}
	}
}

// A default region from AWS_REGION must not make a bucket in another region unusable.
func TestDefaultRegionIsCorrected(t *testing.T) {
	t.Parallel()
	for code, named := range map[string]string{
		"PermanentRedirect": "eu-west-1", "AuthorizationHeaderMalformed": "eu-west-1", "InvalidRegionName": "",
	} {
		respond := func(r *http.Request) (int, io.Reader) {
			switch {
			case r.URL.Query().Has("location"):
				return http.StatusOK, strings.NewReader("<LocationConstraint>eu-west-1</LocationConstraint>")
			case !strings.Contains(r.Header.Get("Authorization"), "/eu-west-1/"):
				return refusal(http.StatusBadRequest, code, named)
			}
			return http.StatusOK, strings.NewReader("<ListBucketResult></ListBucketResult>")
		}
		if err := listError(t, openInProcess(t, Options{DefaultRegion: "us-east-2"}, respond)); err != nil {
			t.Errorf("%s: %v", code, err)
		}
		err := listError(t, openInProcess(t, Options{Region: "us-east-2"}, respond))
		if err == nil || !strings.Contains(err.Error(), "region="+cmp.Or(named, "REGION")) {
			t.Errorf("%s with an explicit region: %v", code, err)
		}
	}
}

func TestKeyFilePermissions(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		perm                      fs.FileMode
		root, readOnly, isRefused bool
	}{
		{0o600, false, false, false}, {0o640, false, false, true}, {0o644, false, false, true},
		{0o440, true, false, false}, {0o660, true, false, true}, {0o644, true, false, true},
		{0o644, true, true, false}, {0o666, true, true, true}, {0o644, false, true, true},
	} {
		if tooOpen(c.perm, c.root, c.readOnly) != c.isRefused {
			t.Errorf("%+v", c)
		}
	}
}

func FuzzResponseBody(f *testing.F) {
	f.Add([]byte(`<?xml version="1.0"?><ListBucketResult>`))
	f.Add([]byte("<Error><Code>NoSuchKey</Code></Error>"))
	f.Fuzz(func(t *testing.T, body []byte) {
		if isS3Error(body) && isS3Listing(body) {
			t.Error("both an error and a listing")
		}
	})
}
