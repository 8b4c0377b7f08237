package display

import (
	"maps"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

// hidden stands for a secret in output.
const hidden = "***"

// The forms in which a secret can be recognized. A word ends at white space or at a quote.
var (
	token = regexp.MustCompile(`kvd_[0-9a-f]{32,}`)

	// A private key is hidden up to the end of the text if it is truncated.
	privateKey = regexp.MustCompile(
		`(?s)-----BEGIN [A-Z ]*PRIVATE KEY-----(?:.*?-----END [A-Z ]*PRIVATE KEY-----|.*)`)

	// The password of a URL is often not percent-encoded, so it may contain slashes and at signs.
	userInfo = regexp.MustCompile(`://(?:[^\s"/?]*:[^\s"]*|[^\s"/?]+)@`)

	// An address without a scheme has a password or a port, unlike a user name or a path.
	addressWithUser = regexp.MustCompile(`^[^\s:/]*:[^\s\\].*@[^\s@/]*$|^[^\s/]+@[^\s@/]*:\d+$`)

	secretOption = regexp.MustCompile(
		`(?i)([?&][\w.-]*(?:secret|pass|pwd|token|key|sig|credential|auth)[\w.-]*=)[^\s"&]+`)
)

// secretsIn returns the secrets in s, each with enough context to tell it from other text, and
// what to show in their place.
func secretsIn(s string) map[string]string {
	shown := map[string]string{}
	for _, secret := range token.FindAllString(s, -1) {
		shown[secret] = "kvd_" + hidden
	}
	for _, secret := range privateKey.FindAllString(s, -1) {
		shown[secret] = hidden
	}
	for _, secret := range userInfo.FindAllString(s, -1) {
		shown[strings.TrimPrefix(secret, "://")] = hidden + "@"
	}
	if !strings.Contains(s, "://") && addressWithUser.MatchString(s) {
		shown[s[:strings.LastIndex(s, "@")+1]] = hidden + "@"
	}
	for _, option := range secretOption.FindAllString(s, -1) {
		name, _, _ := strings.Cut(option, "=")
		if name[1:] != "token-file" && name[1:] != "sse-kms-key-id" { // these only locate a secret
			shown[option] = name + "=" + hidden
		}
	}
	return shown
}

// HideSecrets replaces the tokens, the private keys and the credentials in the value of a setting,
// or in a message about nothing but settings. kvd accepts none of these on its command line, but
// users put them there by mistake, and the error ends up in a log or a bug report. It must not be
// used for text that can contain a key, which may well be a URL.
func HideSecrets(s string) string { return HideSecretsOf([]string{s}, s) }

// HideSecretsOf replaces only those secrets in a message that one of the settings contains.
func HideSecretsOf(settings []string, message string) string {
	shown := map[string]string{}
	for _, setting := range settings {
		for secret, hidden := range secretsIn(setting) {
			quoted := strconv.Quote(secret)
			shown[secret] = hidden
			shown[quoted[1:len(quoted)-1]] = hidden
			shown[strings.ReplaceAll(secret, "'", `'\''`)] = hidden // as in a suggested command
		}
	}

	// One secret may be the beginning of another, which then sorts after it and must win.
	var pairs []string
	for _, secret := range slices.Backward(slices.Sorted(maps.Keys(shown))) {
		pairs = append(pairs, secret, shown[secret])
	}
	return strings.NewReplacer(pairs...).Replace(message)
}
