package s3

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"kvd/lsm/tier/s3/s3test"
)

// No test of this package may reach a real provider of credentials, even if the code under test is wrong. A client of
// the SDK that has escaped the restricted dialer cannot look up a name either.
func init() {
	s3test.Isolate()
	net.DefaultResolver = &net.Resolver{PreferGo: true, Dial: func(context.Context, string, string) (net.Conn, error) {
		return nil, errors.New("a test must not look up names")
	}}
}

// mockCloud is a token service, IAM Identity Center, a container agent, an instance metadata service and an object
// store on loopback. The access key that it issues says how it was obtained. Every secret contains "hush".
type mockCloud struct {
	url, dir string

	mu        sync.Mutex
	requested []string         // paths of the requests for credentials
	signedBy  []string         // access keys of the requests to the store
	fault     http.HandlerFunc // if set, it responds to the requests for credentials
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
	for _, service := range []string{"STS", "SSO", "SSO_OIDC", "SIGNIN"} {
		t.Setenv("AWS_ENDPOINT_URL_"+service, m.url+"/"+strings.ToLower(service))
	}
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
	s, err := Open(Options{Bucket: "bucket", Endpoint: m.url, Region: "r", Keys: keys})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = s.Close() })
	return s
}

func (m *mockCloud) requests() (requested, signedBy string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return strings.Join(m.requested, " "), strings.Join(m.signedBy, " ")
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
	m.requested = append(m.requested, r.URL.Path)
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
	case r.URL.Path == "/sso_oidc/token":
		fmt.Fprint(w, `{"accessToken":"hush-renewed","expiresIn":3600}`)
	case r.URL.Path == "/sso/federation/credentials":
		login := strings.TrimPrefix(r.Header.Get("X-Amz-Sso_bearer_token"), "hush-")
		fmt.Fprintf(w, `{"roleCredentials":{"accessKeyId":%q,"secretAccessKey":"hush","expiration":%d}}`,
			login+"+"+r.FormValue("role_name"), time.Now().Add(time.Hour).UnixMilli())
	case r.URL.Path == "/hush-task" && r.Header.Get("Authorization") == "hush-token":
		fmt.Fprintf(w, asJSON, "container", expiry)
	case r.URL.Path == "/latest/api/token" && r.Method == http.MethodPut:
		w.Header().Set("X-Aws-Ec2-Metadata-Token-Ttl-Seconds", "300")
		fmt.Fprint(w, "hush-session")
	case r.URL.Path == "/latest/meta-data/iam/security-credentials/" && hasSession:
		fmt.Fprint(w, "role")
	case r.URL.Path == "/latest/meta-data/iam/security-credentials/role" && hasSession:
		fmt.Fprintf(w, asJSON, "instance", expiry)
	default:
		w.WriteHeader(http.StatusForbidden)
	}
}
