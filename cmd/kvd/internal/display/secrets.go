package display

import (
	"regexp"
	"strings"
)

// Hidden stands for a secret in output.
const Hidden = "***"

// The forms in which a secret can be recognized. A word ends at white space or at a quote.
var (
	token = regexp.MustCompile(`kvd_[0-9a-f]{32,}`)

	// A private key is hidden up to the end of the text if it is truncated.
	privateKey = regexp.MustCompile(
		`(?s)-----BEGIN [A-Z ]*PRIVATE KEY-----(?:.*?-----END [A-Z ]*PRIVATE KEY-----|.*)`)

	// The password of a URL is often not percent-encoded, so it may contain slashes and at signs.
	userInfo = regexp.MustCompile(`://(?:[^\s"/?]*:[^\s"]*|[^\s"/?]+)@`)

	secretOption = regexp.MustCompile(
		`(?i)([?&][\w.-]*(?:secret|pass|pwd|token|key|sig|credential|auth)[\w.-]*=)[^\s"&]+`)
)

// HideSecrets replaces the tokens, the private keys and the credentials of URLs in a message or in
// the value of a setting. kvd accepts none of these on its command line, but users put them there
// by mistake, and the error ends up in a log or a bug report.
func HideSecrets(s string) string {
	s = token.ReplaceAllLiteralString(s, "kvd_"+Hidden)
	s = privateKey.ReplaceAllLiteralString(s, Hidden)
	s = userInfo.ReplaceAllLiteralString(s, "://"+Hidden+"@")
	return secretOption.ReplaceAllStringFunc(s, func(option string) string {
		name, _, _ := strings.Cut(option, "=")
		if name[1:] == "token-file" || name[1:] == "sse-kms-key-id" {
			return option // it only says where a secret is
		}
		return name + "=" + Hidden
	})
}
