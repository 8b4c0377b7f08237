package chartcheck

import (
	"os/exec"
	"strings"
	"testing"
)

func TestUpgradeDoesNotGenerateAnotherCA(t *testing.T) {
	if _, err := exec.LookPath("helm"); err != nil {
		t.Skip("needs helm")
	}
	api := newAPIServer(t, t.TempDir())
	upgrade := func(value string) {
		for _, o := range api.render(value) {
			api.apply(o)
		}
	}
	wantRefusal := func(reason string) {
		t.Helper()
		if out, err := api.template("replicas=3").CombinedOutput(); err == nil ||
			!strings.Contains(string(out), reason) {
			t.Errorf("want a refusal with %q, got %v: %.300s", reason, err, out)
		}
	}
	upgrade("replicas=3")
	upgrade("replicas=4")

	api.mu.Lock()
	delete(api.objects, "secrets/kvd-ca")
	api.mu.Unlock()
	wantRefusal("the Secret kvd-ca is missing")

	upgrade("tls.existingSecret=own")
	wantRefusal("the pods use the Secret own")
}
