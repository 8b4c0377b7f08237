package lint

import (
	"io/fs"
	"os"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
)

// pathPattern compiles a regular expression for paths of the repository. Each of its alternatives must match a file or
// a directory, because a check would otherwise silently stop applying to a package that has moved.
func pathPattern(t *testing.T, pattern string) *regexp.Regexp {
	t.Helper()
	paths, err := allPaths()
	if err != nil {
		t.Fatal(err)
	}
	for _, alternative := range unmatchedAlternatives(pattern, paths) {
		t.Errorf("no path matches %s; correct the pattern %s", alternative, pattern)
	}
	return regexp.MustCompile(pattern)
}

var allPaths = sync.OnceValues(func() (paths []string, err error) {
	err = fs.WalkDir(os.DirFS(root), ".", func(path string, d fs.DirEntry, err error) error {
		if err == nil && d.IsDir() && path == ".git" {
			return fs.SkipDir
		}
		paths = append(paths, path)
		return err
	})
	return paths, err
})

var innermostGroup = regexp.MustCompile(`\(([^()]*)\)\??`)

// unmatchedAlternatives multiplies out the groups of a pattern, and returns the results that match no path.
func unmatchedAlternatives(pattern string, paths []string) (unmatched []string) {
	// The suffix that includes the directories below a path names nothing itself.
	pending := []string{"(" + strings.ReplaceAll(pattern, "(/|$)", "$") + ")"}
	seen := map[string]bool{}
	for ; len(pending) > 0; pending = pending[1:] {
		p := pending[0]
		if seen[p] {
			continue
		}
		seen[p] = true
		m := innermostGroup.FindStringSubmatchIndex(p)
		if m == nil {
			if !slices.ContainsFunc(paths, regexp.MustCompile(p).MatchString) {
				unmatched = append(unmatched, p)
			}
			continue
		}
		for choice := range strings.SplitSeq(p[m[2]:m[3]], "|") {
			pending = append(pending, p[:m[0]]+choice+p[m[1]:])
		}
	}
	return unmatched
}

func TestPatternOfAMovedPackageIsReported(t *testing.T) {
	paths := []string{"wal", "internal/dynamo/quorum", "internal/linear"}
	got := unmatchedAlternatives(`^(wal|internal/(quorum|linear))(/|$)`, paths)
	if want := []string{"^internal/quorum$"}; !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestMapOfDynamoNamesExistingFiles(t *testing.T) {
	const dir = root + "/replication/internal/dynamo/"
	doc, err := os.ReadFile(dir + "doc.go")
	names := regexp.MustCompile(`\S+\.go\b`).FindAllString(string(doc), -1)
	if err != nil || len(names) == 0 {
		t.Fatalf("found %d names: %v", len(names), err)
	}
	for _, name := range names {
		if _, err := os.Stat(dir + name); err != nil {
			t.Error(err)
		}
	}
}
