package tierurl_test

import (
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	"kvd/lsm/tier/tierurl"
)

// setProfile writes the default profile of the credentials file, which has keys, and of the config file.
func setProfile(t *testing.T, credentials, config string) {
	t.Helper()
	for variable, text := range map[string]string{"AWS_CONFIG_FILE": config,
		"AWS_SHARED_CREDENTIALS_FILE": "aws_access_key_id = id\naws_secret_access_key = hush\n" + credentials} {
		path := filepath.Join(t.TempDir(), "file")
		if err := os.WriteFile(path, []byte("[default]\n"+text+"\n"), 0o600); err != nil {
			t.Fatal(err)
		}
		t.Setenv(variable, path)
	}
}

// A URL without an endpoint leads neither to the profile's store nor to Amazon. Open sends no request.
func TestEndpointOfProfileMustBeConfirmed(t *testing.T) {
	const setting = "endpoint_url = https://store.invalid"
	for _, c := range []struct{ credentials, config, want string }{
		{"", setting, "endpoint=https://store.invalid "},
		{setting, "region = r", "endpoint=https://store.invalid "},
		{"", "services = s\n[services s]\ns3 =\n  " + setting, "endpoint=https://store.invalid "},
		{"", "endpoint_url = https://id:hush@store.invalid", "endpoint=https://HOST "},

		{"", "endpoint_url = https://s3.eu-west-1.amazonaws.com", ""},
		{"", "ignore_configured_endpoint_urls = true\n" + setting, ""},
		{"", "services = s\n[services s]\nsts =\n  " + setting, ""},
		{"", "[profile other]\n" + setting, ""},
	} {
		setProfile(t, c.credentials, c.config)
		_, err := tierurl.Open("s3://bucket")
		if (err == nil) != (c.want == "") || err != nil && !strings.Contains(err.Error(), c.want) {
			t.Errorf("%+v: %v", c, err)
		}

		allowsAmazon := tierurl.Contains("s3://bucket", "s3://bucket/a?endpoint=s3.amazonaws.com")
		if allowsAmazon != (c.want == "") || tierurl.Contains("s3://bucket", "s3://bucket/a?endpoint=store.invalid") {
			t.Errorf("%+v: the profile has changed what a location contains", c)
		}
	}
}

func TestEndpointOfProfileRedirectsNoStore(t *testing.T) {
	var named, inProfile atomic.Int32
	serve := func(requests *atomic.Int32) string {
		server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			requests.Add(1)
			w.WriteHeader(http.StatusNoContent)
		}))
		t.Cleanup(server.Close)
		return server.URL
	}
	setProfile(t, "", "endpoint_url = "+serve(&inProfile))
	endpoint := serve(&named)

	for where, variable := range map[string]string{
		"s3://bucket?region=r&endpoint=" + endpoint: "", "s3://bucket?region=r": endpoint,
	} {
		t.Setenv("AWS_ENDPOINT_URL", variable)
		s, err := tierurl.Open(where)
		if err != nil {
			t.Fatal(err)
		}
		if err := s.Delete(t.Context(), "x"); err != nil {
			t.Error(err)
		}
	}
	if named.Load() != 2 || inProfile.Load() != 0 {
		t.Errorf("%d requests to the named store, %d to that of the profile", named.Load(), inProfile.Load())
	}
}
