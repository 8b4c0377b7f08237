package kvdtest

import (
	"io/fs"
	"os"
	"testing"
)

// ManualPages returns the README and every page of the manual, relative to the root directory of
// the module. The tests in cmd/kvd/docs_test.go and systemtest/manual_linux_test.go check these
// pages, and the language of a code block decides how:
//
//	sh       runs unchanged; all blocks of a page run in the same shell
//	go       a program runs at its position in the page, and a fragment is compiled
//	others   the kvd flags that the block names must exist, as must those in the prose
func ManualPages(t *testing.T, root string) []string {
	t.Helper()
	pages := []string{"README.md", "CHANGELOG.md", "CONTRIBUTING.md"}
	for _, pattern := range []string{"docs/*.md", "docs/reference/*.md"} {
		found, err := fs.Glob(os.DirFS(root), pattern)
		if err != nil || len(found) == 0 {
			t.Fatal(pattern, err)
		}
		pages = append(pages, found...)
	}
	return pages
}
