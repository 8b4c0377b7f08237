package s3

import (
	"context"
	"crypto/sha1"
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/aws/aws-sdk-go-v2/config"

	"kvd/cmd/kvprove/testform"
	"kvd/lsm/shellword"
	"kvd/lsm/tier"
	"kvd/lsm/tier/s3/internal/network"
)

type settings = map[string]string

var (
	withKeys = settings{"AWS_ACCESS_KEY_ID": "env", "AWS_SECRET_ACCESS_KEY": "hush"}
	withFile = settings{".aws/credentials": "[default]\n" + keyLines("file")}
	withWeb  = settings{"AWS_WEB_IDENTITY_TOKEN_FILE": "$DIR/token", "AWS_ROLE_ARN": "irsa"}
	withPod  = settings{"AWS_CONTAINER_CREDENTIALS_FULL_URI": "$URL/hush-task",
		"AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE": "$DIR/token"}
	withTask = settings{"AWS_CONTAINER_CREDENTIALS_FULL_URI": "$URL/hush-task",
		"AWS_CONTAINER_AUTHORIZATION_TOKEN": "hush-token"}
)

func keyLines(id string) string {
	return "aws_access_key_id = " + id + "\naws_secret_access_key = hush\n"
}

func selecting(name string) settings { return settings{"KVD_AWS_CREDENTIALS": name} }

func configFile(text string) settings { return settings{".aws/config": text} }

// withLogin is a profile of IAM Identity Center, and the token that "aws sso login" has cached for it.
func withLogin(expiry string) settings {
	return settings{
		".aws/config": "[default]\nsso_session = s\nsso_account_id = 1\nsso_role_name = r\n" +
			"[sso-session s]\nsso_region = r\nsso_start_url = https://login.invalid\n",
		fmt.Sprintf(".aws/sso/cache/%x.json", sha1.Sum([]byte("s"))): `{"accessToken":"hush-login","expiresAt":"` +
			expiry + `","refreshToken":"hush","clientId":"c","clientSecret":"hush"}`,
	}
}

func merged(all ...settings) settings {
	result := settings{}
	for _, s := range all {
		maps.Copy(result, s)
	}
	return result
}

// The isolation of all tests rests on network.Dial, and the SDK replaces the dialer of a client in several places.
// This test comes first, and all of its endpoints are the mock.
func TestEveryProviderUsesTheRestrictedDialer(t *testing.T) {
	var dials atomic.Int32
	dial := network.Dial
	defer func() { network.Dial = dial }()
	network.Dial = func(ctx context.Context, protocol, address string) (net.Conn, error) {
		dials.Add(1)
		return dial(ctx, protocol, address)
	}

	for _, s := range []settings{withWeb, merged(withWeb, selecting("web-identity")),
		withPod, merged(withPod, selecting("container")), selecting("instance"), withLogin("2000-01-01T00:00:00Z"),
		configFile("[default]\nrole_arn = a\ncredential_source = Ec2InstanceMetadata\n")} {
		t.Run("", func(t *testing.T) {
			dials.Store(0)
			m := newMockCloud(t, merged(s, settings{"AWS_DEFAULTS_MODE": "standard"}))
			_, err := findSource(t).fetch(t.Context())
			requested, _ := m.requests()
			if err != nil || int(dials.Load()) != len(strings.Fields(requested)) {
				t.Errorf("%v: %d connections for %q: %v", s, dials.Load(), requested, err)
			}
		})
	}
}

// Each case names the access key that signs the requests to the store.
func TestSourcesOfCredentials(t *testing.T) {
	inConfig, named := configFile("[default]\n"+keyLines("config")), settings{"AWS_PROFILE": "p"}
	for want, given := range map[string][]settings{
		"env": {merged(withKeys, withFile, inConfig, withWeb, withPod),
			merged(withKeys, named), merged(withKeys, configFile("[default]\nretry_mode = unknown\n"))},
		"file": {merged(withFile, inConfig, withPod), merged(withFile, withKeys, withWeb, selecting("profile")),
			{".aws/credentials": "[default]\nAWS_ACCESS_KEY_ID = file\nAWS_SECRET_ACCESS_KEY = hush\n"}},
		"config": {merged(inConfig, withPod)},
		"web+irsa": {merged(withWeb, withFile, withPod), merged(withWeb, withKeys, named, selecting("web-identity")),
			merged(withWeb, configFile("[default]\nregion = r\n"), settings{".aws/credentials": "[other]\n"})},
		"container": {withPod, withTask, merged(withPod, settings{"./token": "hush-token\n"}),
			merged(withPod, withKeys, withWeb, selecting("container")), merged(withTask, selecting("container"))},
		"instance":  {merged(withKeys, withFile, withWeb, withPod, selecting("instance"))},
		"login+r":   {withLogin("2100-01-01T00:00:00Z")},
		"renewed+r": {withLogin("2000-01-01T00:00:00Z")},
		"env+a": {merged(withKeys, selecting("profile"),
			configFile("[default]\nrole_arn = a\ncredential_source = Environment\n"))},
		"file+a": {merged(withFile, configFile("[default]\nrole_arn = a\nsource_profile = default\n")),
			merged(withFile, configFile("[default]\nrole_arn = a\n"))},
		"file+a+bX": {merged(withFile, named, configFile("[profile p]\nrole_arn = b\nexternal_id = X\n"+
			"source_profile = q\n[profile q]\nrole_arn = a\nsource_profile = default\n"))},
		"own+a": {configFile("[default]\nrole_arn = a\nsource_profile = default\n" + keyLines("own")),
			{".aws/credentials": "[default]\nrole_arn = a\nsource_profile = default\n" + keyLines("own")}},
		"web+a":       {configFile("[default]\nrole_arn = a\nweb_identity_token_file = $DIR/token\n")},
		"instance+a":  {configFile("[default]\nrole_arn = a\ncredential_source = Ec2InstanceMetadata\n")},
		"container+a": {merged(withPod, configFile("[default]\nrole_arn = a\ncredential_source = EcsContainer\n"))},
		"process": {merged(configFile("[default]\ncredential_process = cat \"$DIR/a b/out\"\n"),
			settings{"a b/out": `{"Version":1,"AccessKeyId":"process","SecretAccessKey":"hush"}`})},
	} {
		for _, s := range given {
			t.Run(want, func(t *testing.T) {
				m := newMockCloud(t, s)
				if !HasKeys() {
					t.Error("HasKeys is false")
				}
				store := m.open(t)
				if requested, _ := m.requests(); requested != "" {
					t.Errorf("requests before the first use: %s", requested)
				}
				err := store.Delete(t.Context(), "x")
				first, _ := m.requests()
				err = errors.Join(err, m.open(t).Delete(t.Context(), "x"))
				requested, signedBy := m.requests()
				if err != nil || signedBy != want+" "+want {
					t.Errorf("signed by %q: %v", signedBy, err)
				}
				if requested != first {
					t.Errorf("a second store asked again: %s", requested)
				}
				if strings.Contains(requested, "/latest/") != strings.HasPrefix(want, "instance") {
					t.Errorf("asked: %s", requested)
				}
			})
		}
	}
}

// A mistake is reported when the store is opened. It neither selects the next source nor sends a request.
func TestMisconfiguredCredentials(t *testing.T) {
	const role = "[default]\nrole_arn = a\n"
	for want, s := range map[string]settings{
		"no object store credentials found": {},
		"=profile: no object store":         merged(withPod, selecting("profile")),
		"incomplete":                        merged(withWeb, settings{"AWS_ACCESS_KEY_ID": "id"}),
		"must be auto":                      selecting("hush"),
		"=environment: set both":            merged(withFile, selecting("environment")),
		"=web-identity: set AWS_WEB":        merged(withKeys, selecting("web-identity")),
		"=container: set AWS_CONTAINER":     merged(withKeys, selecting("container")),
		"role ARN is not set":               {"AWS_WEB_IDENTITY_TOKEN_FILE": "$DIR/token"},
		"FULL_URI is not a URL":             {"AWS_CONTAINER_CREDENTIALS_FULL_URI": "$URL/hush%zz"},
		"unset AWS_EC2_METADATA_DISABLED":   {"KVD_AWS_CREDENTIALS": "instance", "AWS_EC2_METADATA_DISABLED": "true"},
		`no access key for profile "typo"`:  merged(withFile, withPod, settings{"AWS_PROFILE": "typo"}),
		`no access key for profile "other"`: merged(withPod, settings{"AWS_DEFAULT_PROFILE": "other"}),
		`no access key for profile "defa`:   {".aws/credentials": "[other]\n" + keyLines("x")},
		"partial credentials":               merged(withPod, configFile("[default]\naws_secret_access_key = hush\n")),
		"absent has no access key":          {"AWS_SHARED_CREDENTIALS_FILE": "$DIR/absent"},
		"is a directory":                    merged(withPod, settings{"AWS_SHARED_CREDENTIALS_FILE": "$DIR"}),
		"leads to a source_profile":         configFile(role + "source_profile = default\n"),
		"source_profile that is missing":    merged(withPod, configFile(role+"source_profile = absent\n")),
		"or has no credentials":             configFile(role + "source_profile = e\n[profile e]\n"),
		"needs one of":                      configFile(role),
		"so it needs one of":                merged(withPod, configFile(role)),
		"mfa_serial":                        merged(withFile, configFile(role+"mfa_serial = x\n")),
		"credential_source values must be":  configFile(role + "credential_source = Typo\n"),
	} {
		t.Run(want, func(t *testing.T) {
			m := newMockCloud(t, s)
			_, err := Keys()
			if err == nil || !strings.Contains(err.Error(), want) || strings.Contains(err.Error(), "hush") {
				t.Errorf("error: %v", err)
			}
			if requested, _ := m.requests(); requested != "" || HasKeys() {
				t.Errorf("asked %q, HasKeys is %v", requested, HasKeys())
			}
		})
	}
}

// checkSigner checks the access key that signs a request, and that instance metadata is not requested.
func checkSigner(t *testing.T, m *mockCloud, want string) {
	t.Helper()
	err := m.open(t).Delete(t.Context(), "x")
	if requested, signedBy := m.requests(); err != nil || signedBy != want || strings.Contains(requested, "/latest/") {
		t.Errorf("asked %q, signed by %q, want %q: %v", requested, signedBy, want, err)
	}
}

func TestDottedProfileDoesNotInheritTheInstanceRole(t *testing.T) {
	const role = "role_arn = a\ncredential_source = Ec2InstanceMetadata\n"
	dotted := settings{"AWS_PROFILE": "p.q"}
	checkSigner(t, newMockCloud(t, merged(dotted, configFile("[profile p]\n"+role+"[profile p.q]\n"+keyLines("own")))),
		"own")
	checkSigner(t, newMockCloud(t, merged(dotted, withWeb, settings{".aws/credentials": "[p]\n" + role + "[p.q]\n"})),
		"web+irsa")
}

// The mock is the configured metadata service, so it would see any request.
func TestMetadataServiceIsQueriedOnlyIfSelected(t *testing.T) {
	for _, s := range []settings{{}, {"AWS_DEFAULTS_MODE": "auto"}, configFile("[default]\ndefaults_mode = auto\n"),
		configFile("[default]\nrole_arn = a\n"), merged(configFile("[default]\n"), selecting("profile")),
		{"AWS_EC2_METADATA_DISABLED": "false"}} {
		t.Run("", func(t *testing.T) {
			m := newMockCloud(t, s)
			_, err := Keys()
			if requested, _ := m.requests(); err == nil || requested != "" {
				t.Errorf("%v: asked %q: %v", s, requested, err)
			}
		})
	}
}

func TestTokenServiceHasTheConfiguredEndpoint(t *testing.T) {
	const services = "services = s\n[services s]\nsts =\n  endpoint_url = $URL/service\n"
	inProfile := configFile("[default]\nendpoint_url = $URL/profile\n")
	for want, s := range map[string]settings{
		"/all":      merged(inProfile, settings{"AWS_ENDPOINT_URL": "$URL/all"}),
		"/own":      {"AWS_ENDPOINT_URL": "$URL/all", "AWS_ENDPOINT_URL_STS": "$URL/own"},
		"/profile":  inProfile,
		"/service":  configFile("[default]\nendpoint_url = $URL/profile\n" + services),
		"/selected": merged(selecting("web-identity"), settings{"AWS_ENDPOINT_URL": "$URL/selected"}),
		"/fips":     {"AWS_ENDPOINT_URL": "$URL/fips", "AWS_USE_FIPS_ENDPOINT": "true"},
	} {
		t.Run(want[1:], func(t *testing.T) {
			m := newMockCloud(t, merged(withWeb, settings{"AWS_ENDPOINT_URL_STS": ""}, s))
			checkSigner(t, m, "web+irsa")
			if requested, _ := m.requests(); requested != want {
				t.Errorf("asked %q", requested)
			}
		})
	}
}

func TestRoleIsAssumedAtTheEndpointOfItsProfile(t *testing.T) {
	m := newMockCloud(t, merged(withFile, settings{"AWS_ENDPOINT_URL_STS": ""},
		configFile("[default]\nrole_arn = a\nendpoint_url = $URL/profile\n")))
	checkSigner(t, m, "file+a")
}

func TestProviderWithPrivateCA(t *testing.T) {
	m := newMockCloud(t, merged(withWeb, settings{"AWS_CA_BUNDLE": "$DIR/ca.pem"}))
	server := httptest.NewTLSServer(m)
	defer server.Close()
	m.write(t, "ca.pem", string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw})))
	t.Setenv("AWS_ENDPOINT_URL_STS", server.URL)
	checkSigner(t, m, "web+irsa")
}

func TestRotatedKeysAreReadButNoOtherSource(t *testing.T) {
	m := newMockCloud(t, merged(withFile, withPod))
	e, err := readEnvironment()
	if err != nil {
		t.Fatal(err)
	}

	m.write(t, ".aws/credentials", "[default]\n"+keyLines("rotated"))
	if v, err := e.fetchFromProfile(t.Context()); err != nil || v.AccessKeyID != "rotated" {
		t.Errorf("key %q: %v", v.AccessKeyID, err)
	}
	m.write(t, ".aws/credentials", "[default]\n")
	if v, err := e.fetchFromProfile(t.Context()); err == nil {
		t.Errorf("continued with the key %q", v.AccessKeyID)
	}
}

// A program may change its environment to open stores with different keys.
func TestStoreKeepsTheSourceWithWhichItWasOpened(t *testing.T) {
	profiles := settings{".aws/credentials": "[a]\n" + keyLines("a") + "[b]\n" + keyLines("b")}
	m := newMockCloud(t, merged(withKeys, profiles))
	stores := []*Store{m.open(t)}
	t.Setenv("AWS_ACCESS_KEY_ID", "")
	t.Setenv("AWS_SECRET_ACCESS_KEY", "")
	for _, profile := range []string{"a", "b"} {
		t.Setenv("AWS_PROFILE", profile)
		stores = append(stores, m.open(t))
	}

	for _, s := range stores {
		if err := s.Delete(t.Context(), "x"); err != nil {
			t.Fatal(err)
		}
	}
	if _, signedBy := m.requests(); signedBy != "env a b" {
		t.Errorf("signed by %q", signedBy)
	}
}

func findSource(t *testing.T) source {
	t.Helper()
	e, err := readEnvironment()
	if err != nil {
		t.Fatal(err)
	}
	s, err := e.findSource()
	if err != nil {
		t.Fatal(err)
	}
	return s
}

func TestRenewalBypassesTheCacheOfTheSDK(t *testing.T) {
	m := newMockCloud(t, withPod)
	s := findSource(t)
	_, first := s.fetch(t.Context())
	_, second := s.fetch(t.Context())
	if requested, _ := m.requests(); first != nil || second != nil || requested != "/hush-task /hush-task" {
		t.Errorf("asked %q: %v, %v", requested, first, second)
	}
}

// The SDK removes the quotes around a whole value, so a quoted path needs a word beside it.
func TestQuotedCredentialProcessWithoutArguments(t *testing.T) {
	m := newMockCloud(t, merged(configFile("[default]\ncredential_process = exec \"$DIR/a b/run\"\n"), settings{
		"a b/run": "#!/bin/sh\n" + `echo '{"Version":1,"AccessKeyId":"process","SecretAccessKey":"hush"}'`}))
	if err := os.Chmod(filepath.Join(m.dir, "a b/run"), 0o700); err != nil {
		t.Fatal(err)
	}
	checkSigner(t, m, "process")
}

func TestSecretIsNotCutAtCommentCharacter(t *testing.T) {
	for written, want := range map[string]string{
		"a#b": "a#b", "a;b": "a;b", "a'": "a'", `"a#b"`: "a#b", `"#a"`: "#a",
		"a # c": "a", "a\t#c": "a", "a= ; c # d": "a=", `'a' # c`: "a",
	} {
		for _, file := range []string{".aws/credentials", ".aws/config"} {
			newMockCloud(t, settings{file: "[default]\naws_access_key_id = k\naws_session_token = # none\n" +
				"aws_secret_access_key = " + written + "\n"})
			v, err := findSource(t).fetch(t.Context())
			if err != nil || v.SecretAccessKey != want || v.SessionToken != "" {
				t.Errorf("%q in %s: secret %q, token %q, %v", written, file, v.SecretAccessKey, v.SessionToken, err)
			}
		}
	}
}

func TestFileWithoutCredentialsDoesNotBlockRole(t *testing.T) {
	for _, variable := range []string{"AWS_SHARED_CREDENTIALS_FILE", "AWS_CONFIG_FILE"} {
		for _, path := range []string{os.DevNull, "$DIR/absent", "$DIR/a/public"} {
			for want, role := range map[string]settings{"web+irsa": withWeb, "container": withPod} {
				m := newMockCloud(t, merged(role, settings{variable: path, "a/public": "[other]\n"}))
				if err := os.Chmod(filepath.Join(m.dir, "a/public"), 0o644); err != nil {
					t.Fatal(err)
				}
				checkSigner(t, m, want)
			}
		}
	}
}

func TestCredentialProcessInCredentialsFile(t *testing.T) {
	for command, want := range map[string]string{"$DIR/a/run": "key", `$DIR/a/run "1 2"`: "key1 2",
		"$DIR/a/run '(1)'": "key(1)", `"$DIR/a/run 1"`: "key1"} {
		m := newMockCloud(t, settings{".aws/credentials": "[default]\ncredential_process = " + command + "\n",
			"a/run": "#!/bin/sh\n" + `printf '{"Version":1,"AccessKeyId":"key%s","SecretAccessKey":"hush"}' "$1"`})
		if err := os.Chmod(filepath.Join(m.dir, "a/run"), 0o700); err != nil {
			t.Fatal(err)
		}
		checkSigner(t, m, want)
	}
}

func TestInstanceRoleWithoutSessionTokens(t *testing.T) {
	for status, isUsable := range map[int]bool{403: true, 404: true, 405: true, 400: false} {
		m := newMockCloud(t, selecting("instance"))
		m.fault = func(w http.ResponseWriter, r *http.Request) {
			switch {
			case r.Method == http.MethodPut:
				w.WriteHeader(status)
			case r.Header.Get("X-Aws-Ec2-Metadata-Token") != "":
				w.WriteHeader(http.StatusUnauthorized)
			case strings.HasSuffix(r.URL.Path, "/"):
				fmt.Fprint(w, "role")
			default:
				fmt.Fprint(w, `{"Code":"Success","AccessKeyId":"instance","SecretAccessKey":"hush",`+
					`"Expiration":"2100-01-01T00:00:00Z"}`)
			}
		}
		if err := m.open(t).Delete(t.Context(), "x"); (err == nil) != isUsable {
			t.Errorf("status %d: %v", status, err)
		}
	}
}

func TestFilesWithCredentialsMustBePrivate(t *testing.T) {
	testform.SkipWindows(t, "a file's mode does not show who has access")
	role := merged(settings{"AWS_PROFILE": "p"}, configFile("[profile p]\nrole_arn = a\nsource_profile = default\n"))
	for _, c := range []struct {
		settings  settings
		public    string
		isRefused bool
	}{
		{withFile, "credentials", true},
		{configFile("[default]\n" + keyLines("config")), "config", true},
		{settings{".aws/credentials": "[default]\ncredential_process = true\n"}, "credentials", true},
		{merged(withFile, role), "credentials", true},
		{merged(withFile, role), "config", false},
		{merged(withFile, withKeys), "credentials", false},
	} {
		t.Run(c.public, func(t *testing.T) {
			path := filepath.Join(newMockCloud(t, c.settings).dir, ".aws", c.public)
			if err := os.Chmod(path, 0o666); err != nil {
				t.Fatal(err)
			}
			_, err := Keys()
			advice := "chmod 600 " + shellword.Quote(path)
			if (err != nil) != c.isRefused || err != nil && !strings.Contains(err.Error(), advice) {
				t.Errorf("%v: %v", c.settings, err)
			}
		})
	}
}

// This test only parses addresses.
func TestContainerEndpoints(t *testing.T) {
	for _, c := range []struct {
		path, url string
		isValid   bool
	}{
		{"/v2/x", "", true}, {"@agent.invalid/x", "", false},
		{"", "http://[::1]:1/x", true}, {"", "https://agent.invalid/x", true},
		{"", "http://agent.invalid/x", false}, {"", "http://127.0.0.1@agent.invalid", false},
	} {
		_, err := containerEndpoint(
			config.EnvConfig{ContainerCredentialsRelativePath: c.path, ContainerCredentialsEndpoint: c.url})
		if (err == nil) != c.isValid {
			t.Errorf("%s%s: %v", c.path, c.url, err)
		}
	}
}

func checkProviderError(t *testing.T, s *Store, source, reason string) {
	t.Helper()
	_, sizeErr := s.Size(t.Context(), "x")
	for _, err := range []error{sizeErr, s.Delete(t.Context(), "x"), listError(t, s),
		s.Put(t.Context(), "x", strings.NewReader(""), 0)} {
		text := fmt.Sprint(err)
		if !errors.Is(err, tier.ErrAway) || errors.Is(err, tier.ErrNotFound) || errors.Is(err, fs.ErrNotExist) ||
			!strings.Contains(text, source) || !strings.Contains(text, reason) || strings.Contains(text, "hush") {
			t.Errorf("error: %v", err)
		}
	}
}

func TestProviderFailureIsRetryableAndRevealsNoSecret(t *testing.T) {
	sources := map[string]settings{"web identity": withWeb, "the container role": withPod,
		"the instance role": selecting("instance"), "profile": withLogin("2100-01-01T00:00:00Z")}
	for _, c := range []struct {
		status       int
		body, reason string
	}{
		{404, "<Error><Code>NoSuchKey</Code></Error>", "HTTP status 404"},
		{400, "<R><Error><Code>InvalidIdentityToken</Code><Message>hush</Message></Error></R>", "HTTP status 400"},
		{500, "hush", "HTTP status 500"},
		{307, "", "the provider responded with"},
		{302, "", "HTTP status 302"},
		{200, "null", ""},
		{403, "null", ""},
		{200, `{"Expiration":"hush"}`, ""},
		{200, `{"Code":"Success"}`, ""},
		{200, "", ""},
	} {
		for source, s := range sources {
			t.Run(fmt.Sprint(source, c.status), func(t *testing.T) {
				m := newMockCloud(t, s)
				m.fault = func(w http.ResponseWriter, _ *http.Request) {
					w.Header().Set("Location", "/elsewhere")
					if c.body == "null" {
						w.Header().Set("Content-Type", "application/json")
					}
					w.WriteHeader(c.status)
					fmt.Fprint(w, c.body)
				}
				checkProviderError(t, m.open(t), source, c.reason)
				requested, signedBy := m.requests()
				if signedBy != "" || strings.Contains(requested, "elsewhere") ||
					strings.Contains(requested, "/latest/") != (source == "the instance role") {
					t.Errorf("asked %q, signed by %q", requested, signedBy)
				}
			})
		}
	}
}

func TestErrorCodeOfTokenServiceIsShown(t *testing.T) {
	m := newMockCloud(t, withWeb)
	m.fault = func(w http.ResponseWriter, _ *http.Request) {
		w.WriteHeader(http.StatusBadRequest)
		fmt.Fprint(w, "<R><Error><Code>InvalidIdentityToken</Code><Message>hush</Message></Error></R>")
	}
	checkProviderError(t, m.open(t), "web identity", "HTTP status 400 (InvalidIdentityToken)")
}

func TestLocalProviderFailures(t *testing.T) {
	for _, c := range []struct {
		settings       settings
		source, reason string
	}{
		{merged(withWeb, settings{"AWS_WEB_IDENTITY_TOKEN_FILE": "$DIR/absent"}), "web identity", "no such file"},
		{configFile("[default]\ncredential_process = echo hush && false\n"), "credential_process", "exit status 1"},
		{configFile("[default]\ncredential_process = echo hush\n"), "credential_process", "invalid"},
		{configFile(withLogin("")[".aws/config"]), "profile", "sso login"},
		{configFile("[default]\nrole_arn = a\ncredential_source = Environment\n"), "profile", "missing"},
	} {
		t.Run(c.reason, func(t *testing.T) {
			checkProviderError(t, newMockCloud(t, c.settings).open(t), c.source, c.reason)
		})
	}
}

func TestHungProviderIsAbandoned(t *testing.T) {
	m := newMockCloud(t, withPod)
	m.fault = func(http.ResponseWriter, *http.Request) { <-t.Context().Done() }
	s := findSource(t)
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Millisecond)
	defer cancel()
	if _, err := s.fetch(ctx); err == nil || !strings.Contains(err.Error(), "no response in time") {
		t.Errorf("error: %v", err)
	}
}
