package lint

import (
	"slices"
	"strings"
	"testing"
)

// importGraph maps the import path of each package to its imports, and to those of its tests.
func importGraph(t *testing.T) (imports, testImports map[string][]string) {
	imports, testImports = map[string][]string{}, map[string][]string{}
	for _, s := range sources(t) {
		graph := imports
		if s.isTest {
			graph = testImports
		}
		for _, spec := range s.file.Imports {
			graph["kvd/"+s.dir()] = append(graph["kvd/"+s.dir()], strings.Trim(spec.Path.Value, `"`))
		}
	}
	return imports, testImports
}

// linkedBy returns the packages and all that they import, directly or not.
func linkedBy(imports map[string][]string, packages ...string) []string {
	for i := 0; i < len(packages); i++ {
		for _, path := range imports[packages[i]] {
			if !slices.Contains(packages, path) {
				packages = append(packages, path)
			}
		}
	}
	return packages
}

func TestOnlyUsersOfS3LinkTheAWSSDK(t *testing.T) {
	imports, _ := importGraph(t)
	isSDK := func(path string) bool { return strings.HasPrefix(path, "github.com/aws/") }
	for path, want := range map[string]bool{"kvd/lsm": false, "kvd/lsm/backup": false, "kvd/lsm/tier": false,
		"kvd/replication/client": false, "kvd/replication/server": false, "kvd/lsm/tier/tierurl": true} {
		if slices.ContainsFunc(linkedBy(imports, path), isSDK) != want {
			t.Errorf("%s links the AWS SDK: want %v", path, want)
		}
	}
}

// Otherwise a test could use the credentials of the machine, or ask its metadata service for them.
func TestTestsThatLinkS3AreIsolated(t *testing.T) {
	imports, testImports := importGraph(t)
	for path, direct := range testImports {
		linksS3 := slices.Contains(linkedBy(imports, append([]string{path}, direct...)...), "kvd/lsm/tier/s3")
		if linksS3 && !slices.Contains(direct, "kvd/lsm/tier/s3/s3test") {
			t.Errorf("the tests of %s must call s3test.Isolate in an init function", path)
		}
	}
}
