package main_test

import (
	"go/ast"
	"strings"
	"testing"
)

// Limits on files and functions alone let a package grow flat around one large type, so packages
// and types have limits too.
const (
	maxPackageFiles = 50
	maxTypeMethods  = 100
	maxMainLines    = 100
)

// oversized lists the packages and types that exceed their limit, with the size that they may have.
// An entry may shrink or be removed, but must not grow.
var oversized = map[string]int{
	"lsm.DB": 130,
}

func TestPackagesAndTypesAreSmall(t *testing.T) {
	files, methods, mainLines := map[string]int{}, map[string]int{}, 0
	for _, s := range sources(t) {
		if s.isTest {
			continue
		}
		files[s.dir()]++
		if s.dir() == "cmd/kvd" {
			mainLines += strings.Count(s.text, "\n")
		}
		for _, decl := range s.file.Decls {
			if fn, ok := decl.(*ast.FuncDecl); ok && fn.Recv != nil {
				methods[s.dir()+"."+receiverName(fn.Recv.List[0].Type)]++
			}
		}
	}
	check := func(counts map[string]int, limit int, what string) {
		for name, n := range counts {
			allowed, isListed := oversized[name]
			if n > max(limit, allowed) {
				t.Errorf("%s has %d %s, more than %d", name, n, what, max(limit, allowed))
			} else if isListed && n <= limit {
				t.Errorf("%s has only %d %s: remove it from oversized", name, n, what)
			}
		}
	}
	check(files, maxPackageFiles, "source files")
	check(methods, maxTypeMethods, "methods")
	if mainLines == 0 || mainLines >= maxMainLines {
		t.Errorf("package main of kvd has %d lines; the limit is %d", mainLines, maxMainLines-1)
	}
}

func receiverName(receiver ast.Expr) (name string) {
	ast.Inspect(receiver, func(n ast.Node) bool {
		if id, ok := n.(*ast.Ident); ok && name == "" {
			name = id.Name
		}
		return name == ""
	})
	return name
}

// A public package aliases names of its internal packages, so the reverse import would be a cycle
// as soon as a released name moves.
func TestInternalPackagesDoNotImportTheirParent(t *testing.T) {
	for _, s := range sources(t) {
		parent, _, isInternal := strings.Cut(s.dir(), "/internal/")
		if !isInternal || s.isTest {
			continue
		}
		for _, spec := range s.file.Imports {
			if spec.Path.Value == `"kvd/`+parent+`"` {
				t.Errorf("%s imports its parent %s", s.path, parent)
			}
		}
	}
}
