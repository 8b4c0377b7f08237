package chartcheck

import (
	"os"
	"strings"
	"testing"
)

// The root of a container is read-only, and kvd import copies a piped RDB file to TMPDIR.
func TestImagesHaveAWritableTemporaryDirectory(t *testing.T) {
	for _, name := range []string{"../image", "../compose.Dockerfile"} {
		if b, err := os.ReadFile(name); !strings.Contains(string(b), " TMPDIR=/data") {
			t.Errorf("%s does not put TMPDIR on the data volume (%v)", name, err)
		}
	}
}

// With a tag such as latest, any restart of a pod could upgrade it.
func TestChartDefaultsToTheImageOfItsOwnVersion(t *testing.T) {
	b, err := os.ReadFile("../chart/templates/_helpers.tpl")
	if !strings.Contains(string(b), ".Values.image.tag | default .Chart.AppVersion") {
		t.Errorf("the default tag is not the version of the chart (%v)", err)
	}
}
