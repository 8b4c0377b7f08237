package s3

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

func TestMalformedFileSelectsNoOtherIdentityOrEndpoint(t *testing.T) {
	keys := keyLines("file")
	for text, want := range map[string]string{
		"\ufeff[default]\n" + keys:                        "byte order mark",
		"[other]\n\ufeff[default]\n" + keys:               "byte order mark",
		"\xff\xfe[\x00d\x00]\x00\n\x00":                   "UTF-8",
		"[default\n" + keys:                               "line 1 ",
		"[default] hush\n" + keys:                         "line 1 ",
		keys:                                              "line 1 ",
		"[default]\n" + keys + "[prod\n" + keyLines("p"):  "line 4 ",
		"[default]\n" + keys + "prod]\n" + keyLines("p"):  "line 4 ",
		"[default]\n" + keys + "retry_mode = a\n  hush\n": "line 5 ",
	} {
		for _, file := range []string{".aws/credentials", ".aws/config"} {
			newMockCloud(t, merged(withPod, settings{file: text}))
			_, keysErr := Keys()
			_, endpointErr := DefaultEndpoint()
			for _, err := range []error{keysErr, endpointErr} {
				got := fmt.Sprint(err)
				if !strings.Contains(got, want) || !strings.Contains(got, filepath.FromSlash(file)) ||
					strings.Contains(got, "hush") {
					t.Errorf("%q in %s: %v", text, file, err)
				}
			}
		}
	}
}

func TestFilesAsPeopleSaveThem(t *testing.T) {
	keys := keyLines("file")
	for _, text := range []string{
		strings.ReplaceAll("[default]\n\n"+keys, "\n", "\r\n"),
		"\ufeff# comment\n [ default ] ; comment\n" + keys + "s3 =\n  addressing_style = path\n",
		"[default]\n\taws_access_key_id: file\n\taws_secret_access_key: hush",
	} {
		checkSigner(t, newMockCloud(t, merged(withPod, settings{".aws/credentials": text})), "file")
	}
}

func FuzzSyntaxErrorQuotesNothing(f *testing.F) {
	f.Add("[default]\n" + keyLines("file") + " hush")
	fixed := regexp.MustCompile(`^(save it as .* mark|line \d+ must have the form (\[NAME\]|NAME = VALUE))$`)
	f.Fuzz(func(t *testing.T, text string) {
		if err := checkSyntax(text); err != nil && !fixed.MatchString(err.Error()) {
			t.Error(err)
		}
	})
}

func TestRejectedSettingIsNamedWithoutItsValue(t *testing.T) {
	for want, s := range map[string]settings{
		"retry_mode":     configFile("[default]\nretry_mode = standard hush\n"),
		"max_attempts":   configFile("[default]\nmax_attempts = hush\n"),
		"SSO session":    configFile("[default]\nsso_session = hush\n"),
		"AWS_RETRY_MODE": {"AWS_RETRY_MODE": "hush"},
		"AWS_MAX_ATTEMP": {"AWS_MAX_ATTEMPTS": "hush", "KVD_AWS_CREDENTIALS": "container"},
	} {
		newMockCloud(t, merged(withPod, s))
		_, err := Keys()
		if got := fmt.Sprint(err); !strings.Contains(got, want) || strings.Contains(got, "hush") {
			t.Errorf("%s: %v", want, err)
		}
	}
}

func TestUnrelatedSettingsDoNotBlockKeys(t *testing.T) {
	for _, s := range []settings{{"AWS_RETRY_MODE": "legacy"}, {"AWS_DISABLE_REQUEST_COMPRESSION": "1"},
		configFile("[default]\nca_bundle = ~/ca.pem\n")} {
		checkSigner(t, newMockCloud(t, merged(withFile, s)), "file")
		checkSigner(t, newMockCloud(t, merged(withKeys, s)), "env")
		checkSigner(t, newMockCloud(t, merged(withKeys, s, selecting("environment"))), "env")
		if _, err := DefaultEndpoint(); err != nil {
			t.Error(err)
		}
	}
	for _, text := range []string{"[default]\nsso_session = gone\n", "\ufeff[default\n"} {
		checkSigner(t, newMockCloud(t, merged(withKeys, configFile(text))), "env")
	}
}

func TestStandardErrorOfCredentialProcessIsDiscarded(t *testing.T) {
	log, err := os.Create(filepath.Join(t.TempDir(), "log"))
	if err != nil {
		t.Fatal(err)
	}
	defer log.Close()
	stderr := os.Stderr
	defer func() { os.Stderr = stderr }()
	os.Stderr = log

	const process = "credential_process = cat $DIR/a/out >&2 && cat $DIR/a/out\n"
	output := settings{"a/out": `{"Version":1,"AccessKeyId":"process","SecretAccessKey":"hush"}`}
	for want, text := range map[string]string{"process": process,
		"process+b+a": "role_arn = a\nsource_profile = b\n" +
			"[profile b]\nrole_arn = b\nsource_profile = c\n[profile c]\n" + process} {
		checkSigner(t, newMockCloud(t, merged(output, configFile("[default]\n"+text))), want)
	}
	if logged, err := os.ReadFile(log.Name()); err != nil || len(logged) > 0 {
		t.Errorf("logged %q: %v", logged, err)
	}
}

func TestContainerURIWithPasswordIsAlwaysRefused(t *testing.T) {
	for _, s := range []settings{{}, selecting("container"),
		configFile("[default]\nrole_arn = a\ncredential_source = EcsContainer\n")} {
		m := newMockCloud(t, s)
		t.Setenv("AWS_CONTAINER_CREDENTIALS_FULL_URI", strings.Replace(m.url, "//", "//user:hush@", 1))
		_, err := Keys()
		if got := fmt.Sprint(err); !strings.Contains(got, "password") || strings.Contains(got, "hush") {
			t.Errorf("%v: %v", s, err)
		}
	}
}
