package display

import (
	"strconv"
	"strings"
	"testing"
)

func TestHideSecrets(t *testing.T) {
	const begin, end = "-----BEGIN PRIVATE KEY-----", "-----END PRIVATE KEY-----"
	for text, want := range map[string]string{
		"s3://id:a/b+c@d@bucket/kvd":                      "s3://***@bucket/kvd",
		`addr "kvd://secret@host": must be host:port`:     `addr "kvd://***@host": must be host:port`,
		"u:a/b@c d@127.0.0.1:1":                           "***@127.0.0.1:1",
		"secret@[::1]:7400":                               "***@[::1]:7400",
		"s3://b?endpoint=https://id:secret@host":          "s3://b?endpoint=https://***@host",
		"s3://b?accessKey=a&region=r&Secret_Key=b/c+d=":   "s3://b?accessKey=***&region=r&Secret_Key=***",
		"unknown command kvd_" + strings.Repeat("0f", 24): "unknown command kvd_***",
		"open " + begin + "\nabc\n" + end + ": too long":  "open ***: too long",
		"open " + begin + `\nabc`:                         "open ***",
	} {
		if got := HideSecrets(text); got != want {
			t.Errorf("%q is shown as %q, want %q", text, got, want)
		}
	}

	for _, text := range []string{
		"s3://bucket/team@example.com?endpoint=http://host:9000&sse-kms-key-id=alias/a",
		"kvd://n1,n2?tls=tls&token-file=a.token&cert=app@example.com",
		"not found: user:alice@example.com",
		"app@example.com",
		`C:\Users\a@b`,
		"kvd_2.0_amd64.deb",
	} {
		if got := HideSecrets(text); got != text {
			t.Errorf("%q is shown as %q", text, got)
		}
	}
}

func TestOnlySecretsOfSettingsAreHidden(t *testing.T) {
	const setting, key = `s3://id:a\b'c@bucket?secret=1`, " https://x.test:8080/@bob?author=1"
	for _, form := range []string{setting, strconv.Quote(setting), ShellQuote(setting)} {
		got := HideSecretsOf([]string{"", "plain", setting}, form+key)
		if !strings.Contains(got, "s3://***@bucket?secret=***") || !strings.HasSuffix(got, key) {
			t.Errorf("%s is shown as %s", form+key, got)
		}
	}
}
