package s3

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"
)

// No test of this package may reach a real provider of credentials, even if the code under test is wrong. minio-go's
// providers use the transport of providerTransport or, if they are given none, that of the store or the default one.
func init() {
	original := providerTransport
	providerTransport = func(caFile string, _ route) (http.RoundTripper, error) {
		t, err := original(caFile, direct)
		return loopbackOnly{t}, err
	}
	http.DefaultTransport = loopbackOnly{&http.Transport{DisableKeepAlives: true}}
}

// loopbackOnly refuses a request, before any lookup or connection, unless its host is a loopback IP address.
type loopbackOnly struct{ next http.RoundTripper }

func (loopbackOnly) CloseIdleConnections() {}

func (l loopbackOnly) RoundTrip(r *http.Request) (*http.Response, error) {
	if ip, err := netip.ParseAddr(r.URL.Hostname()); err != nil || !ip.IsLoopback() {
		return nil, safef("the test refuses a request to %s", r.URL.Host)
	}
	return l.next.RoundTrip(r)
}

// mockCloud is a token service, a container agent, an instance metadata service and an object store on loopback. The
// access key that it issues says how it was obtained. Every secret contains "hush".
type mockCloud struct {
	url, dir string

	mu       sync.Mutex
	asked    []string         // paths of the requests for credentials
	signedBy []string         // access keys of the requests to the store
	fault    http.HandlerFunc // if set, it responds to the requests for credentials
}

// newMockCloud clears the AWS environment, points all endpoints at the mock, and sets the given variables and files. In
// their values, $URL is the mock and $DIR is the home directory. A name that contains a slash is a file in ~.
func newMockCloud(t *testing.T, settings map[string]string) *mockCloud {
	t.Helper()
	m := &mockCloud{dir: t.TempDir()}
	server := httptest.NewServer(m)
	t.Cleanup(server.Close)
	m.url = server.URL
	for _, v := range os.Environ() {
		if name, _, _ := strings.Cut(v, "="); strings.Contains(name, "AWS_") {
			t.Setenv(name, "")
		}
	}
	t.Setenv("HOME", m.dir)
	t.Setenv("AWS_ENDPOINT_URL_STS", m.url+"/sts")
	t.Setenv("AWS_EC2_METADATA_SERVICE_ENDPOINT", m.url)
	m.write(t, "token", "hush-token")
	for name, value := range settings {
		value = strings.NewReplacer("$URL", m.url, "$DIR", m.dir).Replace(value)
		if strings.Contains(name, "/") {
			m.write(t, name, value)
		} else {
			t.Setenv(name, value)
		}
	}
	return m
}

func (m *mockCloud) write(t *testing.T, name, text string) {
	t.Helper()
	path := filepath.Join(m.dir, name)
	if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
}

func (m *mockCloud) open(t *testing.T) *Store {
	t.Helper()
	keys, err := Keys()
	if err != nil {
		t.Fatal(err)
	}
	s, err := open(Options{Bucket: "bucket", Endpoint: m.url, Region: "r", Keys: keys},
		loopbackOnly{&http.Transport{DisableKeepAlives: true}})
	if err != nil {
		t.Fatal(err)
	}
	return s
}

func (m *mockCloud) requests() (asked, signedBy string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return strings.Join(m.asked, " "), strings.Join(m.signedBy, " ")
}

func signer(r *http.Request) string {
	_, credential, _ := strings.Cut(r.Header.Get("Authorization"), "Credential=")
	key, _, _ := strings.Cut(credential, "/")
	return key
}

func (m *mockCloud) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if strings.HasPrefix(r.URL.Path, "/bucket/") {
		m.signedBy = append(m.signedBy, signer(r))
		w.WriteHeader(http.StatusNoContent)
		return
	}
	m.asked = append(m.asked, r.URL.Path)
	expiry := time.Now().Add(time.Hour).UTC().Format(time.RFC3339)
	const asJSON = `{"Code":"Success","AccessKeyId":%q,"SecretAccessKey":"hush","Token":"hush","Expiration":%q}`
	const asXML = `<%[1]sResponse xmlns="https://sts.amazonaws.com/doc/2011-06-15/"><%[1]sResult><Credentials>` +
		`<AccessKeyId>%[2]s</AccessKeyId><SecretAccessKey>hush</SecretAccessKey><SessionToken>hush</SessionToken>` +
		`<Expiration>%[3]s</Expiration></Credentials></%[1]sResult></%[1]sResponse>`
	hasSession := r.Header.Get("X-Aws-Ec2-Metadata-Token") == "hush-session"
	switch action := r.FormValue("Action"); {
	case m.fault != nil:
		m.fault(w, r)
	case action == "AssumeRoleWithWebIdentity" && r.FormValue("WebIdentityToken") == "hush-token":
		fmt.Fprintf(w, asXML, action, "web+"+r.FormValue("RoleArn"), expiry)
	case action == "AssumeRole":
		fmt.Fprintf(w, asXML, action, signer(r)+"+"+r.FormValue("RoleArn")+r.FormValue("ExternalId"), expiry)
	case r.URL.Path == "/hush-task" && r.Header.Get("Authorization") == "hush-token":
		fmt.Fprintf(w, asJSON, "container", expiry)
	case r.URL.Path == "/latest/api/token" && r.Method == http.MethodPut:
		fmt.Fprint(w, "hush-session")
	case r.URL.Path == "/latest/meta-data/iam/security-credentials/" && hasSession:
		fmt.Fprint(w, "role")
	case r.URL.Path == "/latest/meta-data/iam/security-credentials/role" && hasSession:
		fmt.Fprintf(w, asJSON, "instance", expiry)
	default:
		w.WriteHeader(http.StatusForbidden)
	}
}
