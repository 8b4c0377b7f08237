package chartcheck

import (
	"bytes"
	"os/exec"
	"slices"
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

func TestUpdateOfAMirrorStopsTheOldPodFirst(t *testing.T) {
	if _, err := exec.LookPath("helm"); err != nil {
		t.Skip("needs helm")
	}
	api := newAPIServer(t, t.TempDir())
	upgrade := func(want string) *object {
		t.Helper()
		objects := api.render("mirrors.dr.prefix=app/", "mirrors.dr.from={east}", "mirrors.dr.secret=dr")
		o := objects[slices.IndexFunc(objects, func(o *object) bool { return o.Kind == "Deployment" })]
		if !bytes.Contains(o.raw, []byte(want)) {
			t.Fatalf("the Deployment lacks %s: %s", want, o.raw)
		}
		api.apply(o)
		return o
	}
	const recreate = `"strategy":{"type":"Recreate"}`
	o := upgrade(recreate)
	upgrade(recreate)

	// An earlier chart has left the default strategy, which server-side apply cannot replace at once.
	o.raw = bytes.Replace(o.raw, []byte(recreate), []byte(`"strategy":{"rollingUpdate":{"maxSurge":"25%"}}`), 1)
	api.apply(o)
	upgrade(`"rollingUpdate":{"maxSurge":0,"maxUnavailable":1}`)
	upgrade(recreate)
}
