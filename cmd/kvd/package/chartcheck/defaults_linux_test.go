package chartcheck

import (
	"os"
	"os/exec"
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"

	"go.yaml.in/yaml/v3"
)

func TestScaleDownPodTakesPodValues(t *testing.T) {
	if _, err := exec.LookPath("helm"); err != nil {
		t.Skip("needs helm")
	}
	objects := newAPIServer(t, t.TempDir()).render("scaleDownFrom=4", "podLabels.team=a", "podAnnotations.owner=b",
		`podLabels.app\.kubernetes\.io/component=node`, "affinity.nodeAffinity.c=d", "affinity.podAntiAffinity.e=f",
		"nodeSelector.pool=g", "priorityClassName=h")
	job := string(objects[slices.IndexFunc(objects, func(o *object) bool { return o.Kind == "Job" })].raw)
	for text, want := range map[string]bool{
		`"team":"a"`: true, `"owner":"b"`: true, `"nodeAffinity"`: true, `"pool":"g"`: true,
		`"priorityClassName":"h"`: true, `"limits":{"cpu":"500m","memory":"256Mi"}`: true,
		`component":"node"`: false, "podAntiAffinity": false, "prometheus.io": false,
	} {
		if strings.Contains(job, text) != want {
			t.Errorf("the Job has %s: %v, want %v", text, !want, want)
		}
	}
}

func TestComposeNodesShareBackupsAndSurviveReboot(t *testing.T) {
	text, err := os.ReadFile("../compose.yaml")
	must(t, err)
	var file struct {
		Services map[string]struct {
			Restart     string
			Environment map[string]string
			Volumes     []string
		}
	}
	must(t, yaml.Unmarshal(text, &file))
	for _, name := range []string{"n1", "n2", "n3"} {
		node := file.Services[name]
		if node.Restart != "unless-stopped" {
			t.Errorf("%s has the restart policy %q, with which it stays down after a reboot", name, node.Restart)
		}
		destination, _, _ := strings.Cut(node.Environment["KVD_BACKUP_ALLOW"], ",")
		if !slices.Contains(node.Volumes, "backups:"+destination) {
			t.Errorf("%s does not share its backup destination %s", name, destination)
		}
	}
}

// The README runs its nodes in a clone, and their directories hold private keys.
func TestGitIgnoresDirectoriesOfReadme(t *testing.T) {
	readme, err := os.ReadFile("../../../../README.md")
	must(t, err)
	ignored, err := os.ReadFile("../../../../.gitignore")
	must(t, err)
	directories := regexp.MustCompile(`(?:--data |--tls |KVD_TLS=)([\w-]+)`).FindAllStringSubmatch(string(readme), -1)
	if len(directories) == 0 {
		t.Fatal("the README names no directory")
	}
	for _, m := range directories {
		covers := func(pattern string) bool {
			ok, _ := path.Match(pattern, "/"+m[1]+"/")
			return ok
		}
		if !slices.ContainsFunc(strings.Split(string(ignored), "\n"), covers) {
			t.Errorf(".gitignore does not list %s", m[1])
		}
	}
}

func TestMisspelledChartValueIsNamed(t *testing.T) {
	if _, err := exec.LookPath("helm"); err != nil {
		t.Skip("needs helm")
	}
	out, err := newAPIServer(t, t.TempDir()).template("replicsa=5").CombinedOutput()
	if err == nil || !strings.Contains(string(out), "replicsa") {
		t.Errorf("helm returns %v: %.300s", err, out)
	}
}

func TestReadinessNeedsAMajorityOnlyOnRequest(t *testing.T) {
	if _, err := exec.LookPath("helm"); err != nil {
		t.Skip("needs helm")
	}
	for value, want := range map[string]string{
		"replicas=3": `"/readyz?synced&allow-full"`, "readyNeedsMajority=true": `"/readyz?synced&allow-full&majority"`,
	} {
		out, err := newAPIServer(t, t.TempDir()).template(value).Output()
		if err != nil || !strings.Contains(string(out), want) {
			t.Errorf("with %s, the probe is not %s: %v", value, want, err)
		}
	}
}

// Only a limit of one byte also prevents a dump that the kernel pipes to a crash handler.
func TestMirrorUnitDumpsNoCore(t *testing.T) {
	unit, err := os.ReadFile("../kvd-mirror@.service")
	must(t, err)
	if !strings.Contains(string(unit), "\nLimitCORE=1\n") {
		t.Error("a crash handler can store the tokens of the mirror")
	}
}
