package lsm

import (
	"go/ast"
	"go/parser"
	"go/token"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// inspectDecls calls fn for each declaration in the non-test files that match pattern, with the
// text of its file.
func inspectDecls(t *testing.T, pattern string, fn func(decl ast.Decl, text func(from, to token.Pos) string)) {
	t.Helper()
	names, err := filepath.Glob(pattern)
	check(t, err)
	for _, name := range names {
		if strings.HasSuffix(name, "_test.go") {
			continue
		}
		source, err := os.ReadFile(name)
		check(t, err)
		file, err := parser.ParseFile(token.NewFileSet(), name, source, parser.ParseComments)
		check(t, err)
		for _, decl := range file.Decls {
			fn(decl, func(from, to token.Pos) string { return string(source[from-1 : to-1]) })
		}
	}
}

func oneLine(s string) string { return strings.Join(strings.Fields(s), " ") }

// exportedMembers returns the signatures of the exported methods and fields of each type in package kv.
func exportedMembers(t *testing.T) map[string][]string {
	members := map[string][]string{}
	inspectDecls(t, "kv/*.go", func(decl ast.Decl, text func(from, to token.Pos) string) {
		ast.Inspect(decl, func(n ast.Node) bool {
			if fn, ok := n.(*ast.FuncDecl); ok && fn.Recv != nil && fn.Name.IsExported() {
				receiver := fn.Recv.List[0].Type
				name := strings.TrimPrefix(text(receiver.Pos(), receiver.End()), "*")
				members[name] = append(members[name], oneLine(text(fn.Pos(), fn.Type.End())))
			}
			spec, ok := n.(*ast.TypeSpec)
			if !ok {
				return true
			}
			if s, ok := spec.Type.(*ast.StructType); ok {
				for _, field := range s.Fields.List {
					for _, name := range field.Names {
						if name.IsExported() {
							members[spec.Name.Name] = append(members[spec.Name.Name],
								name.Name+" "+text(field.Type.Pos(), field.Type.End()))
						}
					}
				}
			}
			return false
		})
	})
	return members
}

// go doc shows neither the methods nor the fields of an alias, so its comment lists them in code
// blocks.
func TestAliasCommentsListAllMembers(t *testing.T) {
	members, seen := exportedMembers(t), 0
	alias, codeLine := regexp.MustCompile(`^\w+\s*= kv\.(\w+)$`), regexp.MustCompile(`(?m)^\t(\w[^/\n]*)`)
	inspectDecls(t, "*.go", func(decl ast.Decl, text func(from, to token.Pos) string) {
		types, ok := decl.(*ast.GenDecl)
		if !ok || types.Tok != token.TYPE {
			return
		}
		for _, spec := range types.Specs {
			target := alias.FindStringSubmatch(text(spec.Pos(), spec.End()))
			if target == nil {
				continue
			}
			seen++
			var listed []string
			for _, line := range codeLine.FindAllStringSubmatch(types.Doc.Text(), -1) {
				listed = append(listed, oneLine(line[1]))
			}
			want := members[target[1]]
			slices.Sort(listed)
			if slices.Sort(want); !slices.Equal(listed, want) {
				t.Errorf("the comment of %s lists\n%q, want\n%q", target[1], listed, want)
			}
		}
	})
	if seen == 0 || len(members["Batch"]) == 0 {
		t.Errorf("found %d aliases and the types %v", seen, slices.Collect(maps.Keys(members)))
	}
}
