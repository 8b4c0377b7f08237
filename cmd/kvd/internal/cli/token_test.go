package cli

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"kvd/netquic"
	"kvd/replication/client"
)

func TestTokenSources(t *testing.T) {
	path := filepath.Join(t.TempDir(), "token")
	if err := os.WriteFile(path, []byte("from-file\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	for _, c := range []struct{ file, variable, want string }{
		{"", "", ""}, {"", "from-variable\n", "from-variable"}, {path, "from-variable", "from-file"},
		{path + ".missing", "from-variable", "error"}, {"", "Bearer secret", "error"},
	} {
		t.Setenv(tokenVariable, c.variable)
		got, err := (&ClientSettings{tokenFile: c.file}).token()
		if err != nil && exitCode(err) == exitUsage && !strings.Contains(err.Error(), "secret") {
			got = "error"
		}
		if got != c.want {
			t.Errorf("%+v: got %q, %v", c, got, err)
		}
	}
}

func TestRefusalHasExitCodeAndHint(t *testing.T) {
	t.Setenv(tokenVariable, "")
	for hint, err := range map[string]error{
		"kvd user grant": client.ErrDenied,
		"--token-file":   client.ErrUnauthenticated,
		"--cert":         &netquic.LoginError{Message: "no"},
	} {
		var stderr bytes.Buffer
		env := &Env{Stderr: &stderr}
		code := env.ReportError(nil, fmt.Errorf("get: %w", err))
		if code != 6 || !strings.Contains(stderr.String(), hint) {
			t.Errorf("%v: exit code %d, %s", err, code, &stderr)
		}
	}
}
