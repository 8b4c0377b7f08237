package tierurl_test

import (
	"os"
	"strings"
	"testing"
)

// TestMain hides the machine's own sources of credentials. With an inherited KVD_AWS_CREDENTIALS, for example, the
// tests would ignore their own keys and contact the real instance metadata service.
func TestMain(m *testing.M) {
	for _, v := range os.Environ() {
		if name, _, _ := strings.Cut(v, "="); strings.Contains(name, "AWS_") || name == "HOME" {
			if err := os.Unsetenv(name); err != nil {
				panic(err)
			}
		}
	}
	m.Run()
}
