package s3

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/minio/minio-go/v7/pkg/credentials"

	"kvd/lsm/tier"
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

func config(text string) settings { return settings{".aws/config": text} }

func merged(all ...settings) settings {
	result := settings{}
	for _, s := range all {
		maps.Copy(result, s)
	}
	return result
}

// Each case names the access key that signs the requests to the store.
func TestSourcesOfCredentials(t *testing.T) {
	inConfig, named := config("[default]\n"+keyLines("config")), settings{"AWS_PROFILE": "p"}
	for want, given := range map[string][]settings{
		"env":    {merged(withKeys, withFile, inConfig, withWeb, withPod)},
		"file":   {merged(withFile, inConfig, withWeb, withPod), merged(withFile, withKeys, selecting("profile"))},
		"config": {merged(inConfig, withWeb, withPod)},
		"web+irsa": {merged(withWeb, withPod), merged(withWeb, withKeys, selecting("web-identity")),
			merged(withWeb, config("[default]\nregion = r\n"), settings{".aws/credentials": "[other]\n"})},
		"container": {withPod, withTask, merged(withPod, withKeys, selecting("container"))},
		"instance":  {merged(withKeys, withFile, selecting("instance"))},
		"file+a+bX": {merged(withFile, named, config("[profile p]\nrole_arn = b\nexternal_id = X\n"+
			"source_profile = q\n[profile q]\nrole_arn = a\nsource_profile = default\n"))},
		"own+a": {config("[default]\nrole_arn = a\nsource_profile = default\n" + keyLines("own")),
			{".aws/credentials": "[default]\nrole_arn = a\nsource_profile = default\n" + keyLines("own")}},
		"bare":        {{".aws/credentials": "[default]\nrole_arn = a\n" + keyLines("bare")}},
		"web+a":       {config("[default]\nrole_arn = a\nweb_identity_token_file = $DIR/token\n")},
		"instance+a":  {config("[default]\nrole_arn = a\ncredential_source = Ec2InstanceMetadata\n")},
		"container+a": {merged(withPod, config("[default]\nrole_arn = a\ncredential_source = EcsContainer\n"))},
		"process": {merged(config("[default]\ncredential_process = cat \"$DIR/a b/out\"\n"),
			settings{"a b/out": `{"Version":1,"AccessKeyId":"process","SecretAccessKey":"hush"}`})},
	} {
		for _, s := range given {
			t.Run(want, func(t *testing.T) {
				m := newMockCloud(t, s)
				if !HasKeys() {
					t.Error("HasKeys is false")
				}
				store := m.open(t)
				if asked, _ := m.requests(); asked != "" {
					t.Errorf("requests before the first use: %s", asked)
				}
				err := store.Delete(t.Context(), "x")
				first, _ := m.requests()
				err = errors.Join(err, m.open(t).Delete(t.Context(), "x"))
				asked, signedBy := m.requests()
				if err != nil || signedBy != want+" "+want {
					t.Errorf("signed by %q: %v", signedBy, err)
				}
				if asked != first {
					t.Errorf("a second store asked again: %s", asked)
				}
				if strings.Contains(asked, "/latest/") != strings.HasPrefix(want, "instance") {
					t.Errorf("asked: %s", asked)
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
		"incomplete":                        merged(withWeb, settings{"AWS_ACCESS_KEY_ID": "id"}),
		"must be auto":                      selecting("hush"),
		"=web-identity: set AWS_WEB":        merged(withKeys, selecting("web-identity")),
		"=container: set AWS_CONTAINER":     merged(withKeys, selecting("container")),
		"container role, unset AWS_WEB":     merged(withWeb, withPod, selecting("container")),
		"instance role, unset AWS_WEB":      merged(withWeb, selecting("instance")),
		"unset AWS_EC2_METADATA_DISABLED":   {"KVD_AWS_CREDENTIALS": "instance", "AWS_EC2_METADATA_DISABLED": "true"},
		`no access key for profile "typo"`:  merged(withFile, withWeb, settings{"AWS_PROFILE": "typo"}),
		`no access key for profile "defa`:   {".aws/credentials": "[other]\n" + keyLines("x")},
		"has no access key":                 merged(withWeb, config("[default]\naws_secret_access_key = hush\n")),
		"absent has no access key":          {"AWS_SHARED_CREDENTIALS_FILE": "$DIR/absent"},
		"cannot parse":                      config("[default]\nhush\n"),
		"form a cycle":                      config(role + "source_profile = default\n"),
		"needs one of":                      config(role),
		"mfa_serial":                        config(role + "mfa_serial = x\n"),
		"credential_source of profile":      merged(withWeb, config(role+"credential_source = Environment\n")),
	} {
		t.Run(want, func(t *testing.T) {
			m := newMockCloud(t, s)
			_, err := Keys()
			if err == nil || !strings.Contains(err.Error(), want) || strings.Contains(err.Error(), "hush") {
				t.Errorf("error: %v", err)
			}
			if asked, _ := m.requests(); asked != "" || HasKeys() {
				t.Errorf("asked %q, HasKeys is %v", asked, HasKeys())
			}
		})
	}
}

// checkSigner checks the access key that signs a request, and that instance metadata is not requested.
func checkSigner(t *testing.T, m *mockCloud, want string) {
	t.Helper()
	err := m.open(t).Delete(t.Context(), "x")
	if asked, signedBy := m.requests(); err != nil || signedBy != want || strings.Contains(asked, "/latest/") {
		t.Errorf("asked %q, signed by %q, want %q: %v", asked, signedBy, want, err)
	}
}

func TestDottedProfileDoesNotInheritTheInstanceRole(t *testing.T) {
	const role = "role_arn = a\ncredential_source = Ec2InstanceMetadata\n"
	dotted := settings{"AWS_PROFILE": "p.q"}
	checkSigner(t, newMockCloud(t, merged(dotted, config("[profile p]\n"+role+"[profile p.q]\n"+keyLines("own")))),
		"own")
	checkSigner(t, newMockCloud(t, merged(dotted, withWeb, settings{".aws/credentials": "[p]\n" + role + "[p.q]\n"})),
		"web+irsa")
}

// Released versions use these keys.
func TestDottedProfileStillInheritsKeysInTheCredentialsFile(t *testing.T) {
	checkSigner(t, newMockCloud(t, settings{"AWS_PROFILE": "p.q",
		".aws/credentials": "[p]\n" + keyLines("parent") + "[p.q]\n"}), "parent")
}

func TestQuotedCredentialProcessWithoutArguments(t *testing.T) {
	m := newMockCloud(t, merged(config("[default]\ncredential_process = \"$DIR/a b/run\"\n"), settings{
		"a b/run": "#!/bin/sh\n" + `echo '{"Version":1,"AccessKeyId":"process","SecretAccessKey":"hush"}'`}))
	if err := os.Chmod(filepath.Join(m.dir, "a b/run"), 0o700); err != nil {
		t.Fatal(err)
	}
	checkSigner(t, m, "process")
}

func TestSecretIsNotCutAtCommentCharacter(t *testing.T) {
	for written, want := range map[string]string{
		"a#b": "a#b", "a;b": "a;b", "#a": "#a", "a'": "a'", `"a#b"`: "a#b", "`a#b`": "a#b",
		"a # c": "a", "a\t#c": "a", "a= ; c # d": "a=", `'a' # c`: "a",
	} {
		for _, file := range []string{".aws/credentials", ".aws/config"} {
			newMockCloud(t, settings{file: "[default]\naws_access_key_id = k\naws_session_token = # none\n" +
				"aws_secret_access_key = " + written + "\n"})
			s, err := readEnvironment(os.Getenv).selectSource()
			if err != nil {
				t.Fatal(err)
			}
			if v, err := s.retrieve(t.Context()); err != nil || v.SecretAccessKey != want || v.SessionToken != "" {
				t.Errorf("%q in %s: secret %q, token %q, %v", written, file, v.SecretAccessKey, v.SessionToken, err)
			}
		}
	}
}

func TestFileWithoutCredentialsDoesNotBlockRole(t *testing.T) {
	for _, variable := range []string{"AWS_SHARED_CREDENTIALS_FILE", "AWS_CONFIG_FILE"} {
		for _, path := range []string{os.DevNull, "$DIR/absent", "$DIR/a/public"} {
			m := newMockCloud(t, merged(withWeb, settings{variable: path, "a/public": "[other]\n"}))
			if err := os.Chmod(filepath.Join(m.dir, "a/public"), 0o644); err != nil {
				t.Fatal(err)
			}
			checkSigner(t, m, "web+irsa")
		}
	}
}

func TestCredentialProcessInCredentialsFile(t *testing.T) {
	// Released versions pass the arguments of the last two commands without a shell.
	for command, want := range map[string]string{"$DIR/a/run": "key", `$DIR/a/run "1 2"`: "key1 2",
		"$DIR/a/run (1)": "key(1)", `"$DIR/a/run 1"`: "key1"} {
		m := newMockCloud(t, settings{".aws/credentials": "[default]\ncredential_process = " + command + "\n",
			"a/run": "#!/bin/sh\n" + `printf '{"Version":1,"AccessKeyId":"key%s","SecretAccessKey":"hush"}' "$1"`})
		if err := os.Chmod(filepath.Join(m.dir, "a/run"), 0o700); err != nil {
			t.Fatal(err)
		}
		checkSigner(t, m, want)
	}
}

func TestIgnoredWebIdentityIsReported(t *testing.T) {
	for want, given := range map[bool][]settings{
		true: {merged(withWeb, withFile), merged(withWeb, config("[default]\n"+keyLines("config")))},
		false: {withWeb, withFile, merged(withWeb, withFile, withKeys), merged(withWeb, withFile, selecting("profile")),
			merged(withWeb, withFile, settings{"AWS_PROFILE": "default"})},
	} {
		for _, s := range given {
			newMockCloud(t, s)
			if IgnoresWebIdentity() != want {
				t.Errorf("%v: want %v", s, want)
			}
		}
	}
}

// mockProviders makes respond handle every request for credentials, so that nothing is dialed.
func mockProviders(t *testing.T, respond inProcess) {
	original := providerTransport
	providerTransport = func(string, route) (http.RoundTripper, error) { return respond, nil }
	t.Cleanup(func() { providerTransport = original })
}

func roleResponse(key string) (int, io.Reader) {
	return http.StatusOK, strings.NewReader(
		`{"Code":"Success","AccessKeyId":"` + key + `","SecretAccessKey":"hush","Expiration":"2100-01-01T00:00:00Z"}`)
}

func TestInstanceRoleWithoutSessionTokens(t *testing.T) {
	for status, isUsable := range map[int]bool{403: true, 404: true, 405: true, 400: false, 500: false} {
		m := newMockCloud(t, selecting("instance"))
		mockProviders(t, func(r *http.Request) (int, io.Reader) {
			switch {
			case r.Method == http.MethodPut:
				return status, strings.NewReader("refused")
			case r.Header.Get("X-Aws-Ec2-Metadata-Token") != "":
				return http.StatusUnauthorized, strings.NewReader("")
			case strings.HasSuffix(r.URL.Path, "/"):
				return http.StatusOK, strings.NewReader("role")
			}
			return roleResponse("instance")
		})
		if err := m.open(t).Delete(t.Context(), "x"); (err == nil) != isUsable {
			t.Errorf("status %d: %v", status, err)
		}
	}
}

func TestRelativeContainerURIUsesTokenFile(t *testing.T) {
	mockProviders(t, func(r *http.Request) (int, io.Reader) {
		return roleResponse("task+" + r.Header.Get("Authorization"))
	})
	for file, want := range map[string]string{"$DIR/token": "task+hush-token", "$DIR/absent": "task+"} {
		checkSigner(t, newMockCloud(t, settings{"AWS_CONTAINER_CREDENTIALS_RELATIVE_URI": "/task",
			"AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE": file}), want)
	}
}

func TestConfigFileWithKeysMustBePrivate(t *testing.T) {
	m := newMockCloud(t, config("[default]\n"+keyLines("config")))
	if err := os.Chmod(filepath.Join(m.dir, ".aws/config"), 0o666); err != nil {
		t.Fatal(err)
	}
	if _, err := Keys(); err == nil || !strings.Contains(err.Error(), "chmod 600") {
		t.Errorf("error: %v", err)
	}
}

// This test only parses addresses.
func TestContainerEndpoints(t *testing.T) {
	for e, isValid := range map[environment]bool{
		{containerPath: "/v2/x"}: true, {containerPath: "@agent.invalid/x"}: false,
		{containerURL: "http://[::1]:1/x"}: true, {containerURL: "https://agent.invalid/x"}: true,
		{containerURL: "http://agent.invalid/x"}: false, {containerURL: "http://127.0.0.1@agent.invalid"}: false,
	} {
		if _, err := e.containerEndpoint(); (err == nil) != isValid {
			t.Errorf("%s%s: %v", e.containerPath, e.containerURL, err)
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
		"the instance role": selecting("instance")}
	for _, c := range []struct {
		status       int
		body, reason string
	}{
		{404, "<Error><Code>NoSuchKey</Code></Error>", "HTTP status 404"},
		{400, "<R><Error><Code>InvalidIdentityToken</Code><Message>hush</Message></Error></R>", "(InvalidIdentity"},
		{307, "", "HTTP status 307"},
		{200, `{"Expiration":"hush"}`, ""},
		{200, `{"Code":"Success"}`, ""},
		{200, "", ""},
	} {
		for source, s := range sources {
			t.Run(fmt.Sprint(source, c.status), func(t *testing.T) {
				m := newMockCloud(t, s)
				m.fault = func(w http.ResponseWriter, _ *http.Request) {
					w.Header().Set("Location", "/elsewhere")
					w.WriteHeader(c.status)
					fmt.Fprint(w, c.body)
				}
				checkProviderError(t, m.open(t), source, c.reason)
				asked, signedBy := m.requests()
				if signedBy != "" || strings.Contains(asked, "elsewhere") ||
					strings.Contains(asked, "/latest/") != (source == "the instance role") {
					t.Errorf("asked %q, signed by %q", asked, signedBy)
				}
			})
		}
	}
}

func TestLocalProviderFailures(t *testing.T) {
	for _, c := range []struct {
		settings       settings
		source, reason string
	}{
		{merged(withWeb, settings{"AWS_WEB_IDENTITY_TOKEN_FILE": "$DIR/absent"}), "web identity", "no such file"},
		{config("[default]\ncredential_process = echo hush && false\n"), "credential_process", "exit status 1"},
		{config("[default]\ncredential_process = echo hush\n"), "credential_process", "not a JSON object"},
		{config("[default]\nsso_role_name = r\nsso_account_id = 1\nsso_session = s\n"), "Identity Center", "sso login"},
	} {
		t.Run(c.reason, func(t *testing.T) {
			checkProviderError(t, newMockCloud(t, c.settings).open(t), c.source, c.reason)
		})
	}
}

func TestHungProviderIsAbandoned(t *testing.T) {
	m := newMockCloud(t, withPod)
	m.fault = func(_ http.ResponseWriter, r *http.Request) { <-r.Context().Done() }
	s, err := readEnvironment(os.Getenv).selectSource()
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Millisecond)
	defer cancel()
	if _, err := s.retrieve(ctx); err == nil || !strings.Contains(err.Error(), "no response in time") {
		t.Errorf("error: %v", err)
	}
}

// hourlyKeys issues numbered credentials that are valid for an hour. It hangs while isDown is set.
type hourlyKeys struct {
	attempts atomic.Int32
	isDown   atomic.Bool
}

func (h *hourlyKeys) credentials() *credentials.Credentials {
	fetch := func(ctx context.Context) (credentials.Value, error) {
		n := h.attempts.Add(1)
		if h.isDown.Load() {
			<-ctx.Done()
			return credentials.Value{}, ctx.Err()
		}
		return credentials.Value{AccessKeyID: fmt.Sprint(n), SecretAccessKey: "hush",
			Expiration: time.Now().Add(time.Hour), SignerType: credentials.SignatureV4}, nil
	}
	return credentials.New(&refresher{source: &source{name: "the test", fetch: fetch}})
}

func TestCredentialsAreRefreshed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var h hourlyKeys
		keys := h.credentials()
		check := func(after time.Duration, wantKey string, wantWait time.Duration, wantAttempts int32) {
			t.Helper()
			time.Sleep(after)
			start := time.Now()
			v, err := keys.GetWithContext(nil)
			synctest.Wait()
			if v.AccessKeyID != wantKey || (err != nil) != (wantKey == "") || time.Since(start) != wantWait ||
				h.attempts.Load() != wantAttempts {
				t.Fatalf("key %q after %v and %d attempts: %v", v.AccessKeyID, time.Since(start),
					h.attempts.Load(), err)
			}
		}
		check(0, "1", 0, 1)
		check(29*time.Minute, "1", 0, 1)
		check(2*time.Minute, "1", 0, 2) // the refresh runs in the background
		check(0, "2", 0, 2)

		h.isDown.Store(true) // the credentials stay in use, without delay, until just before they expire
		check(31*time.Minute, "2", 0, 3)
		check(fetchTimeout+time.Second, "2", 0, 3)
		check(27*time.Minute, "2", 0, 4)
		check(time.Minute, "", fetchTimeout, 5)
		check(0, "", 0, 5)

		h.isDown.Store(false)
		check(fetchPause, "6", 0, 6)
	})
}

// The store's clock decides whether a token has expired, and a role's sessions can be ended early.
func TestRejectedTokenIsRenewed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var h hourlyKeys
		s, err := open(Options{Bucket: "bucket", Endpoint: "http://127.0.0.1", Region: "r", Keys: h.credentials()},
			inProcess(func(r *http.Request) (int, io.Reader) {
				if signer(r) == "1" {
					return refusal(http.StatusBadRequest, "ExpiredToken", "")
				}
				return http.StatusNoContent, strings.NewReader("")
			}))
		if err != nil {
			t.Fatal(err)
		}
		if err := s.Delete(t.Context(), "x"); !errors.Is(err, tier.ErrAway) {
			t.Errorf("with the expired token: %v", err)
		}
		time.Sleep(fetchPause)
		if err := s.Delete(t.Context(), "x"); err != nil {
			t.Errorf("retry: %v", err)
		}
	})
}
