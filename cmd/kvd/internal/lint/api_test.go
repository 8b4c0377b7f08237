package lint

import (
	"regexp"
	"strings"
	"testing"
)

// A package that another top-level folder imports cannot be internal. Only its comment then tells a reader of go doc
// that it may change.
func TestPackagesOutsideTheManualSayThatTheyAreNotAPI(t *testing.T) {
	stable := pathPattern(t,
		`^(lsm(/(backup|ingest|kv|tier|tier/tierurl|vfs))?|replication(/(client|connect|server))?)$`)
	disclaimer := regexp.MustCompile(`not (part of the stable )?API`)
	for _, s := range sources(t) {
		isInModule := !strings.HasPrefix(s.path, "bench/peers/")
		isImportable := isInModule && !s.isTest && s.file.Name.Name != "main" &&
			!strings.Contains(s.path, "/internal/")
		if !isImportable || s.file.Doc == nil || stable.MatchString(s.dir()) {
			continue
		}
		if !disclaimer.MatchString(strings.Join(strings.Fields(s.file.Doc.Text()), " ")) {
			t.Errorf("the package comment in %s does not say that the package is not API", s.path)
		}
	}
}
