package invariants

import (
	"bytes"
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

// A release build evaluates no assertion. A function that calls Assert outside a block of Enabled is
// itself an assertion, which only such blocks and other assertions may call.
func TestAssertionsAreGuarded(t *testing.T) {
	files := map[string][]string{} // by directory
	hasAssertions := map[string]bool{}
	err := filepath.WalkDir("../..", func(path string, _ fs.DirEntry, err error) error {
		if err != nil || !strings.HasSuffix(path, ".go") || strings.HasSuffix(path, "_test.go") {
			return err
		}
		text, err := os.ReadFile(path)
		dir := filepath.Dir(path)
		files[dir] = append(files[dir], string(text))
		hasAssertions[dir] = hasAssertions[dir] || bytes.Contains(text, []byte(`/internal/invariants"`))
		return err
	})
	if err != nil || !hasAssertions[filepath.FromSlash("../../internal/cas")] {
		t.Fatalf("found no assertions in package cas: %v", err)
	}

	for dir, texts := range files {
		if hasAssertions[dir] {
			for _, name := range unguarded(t, texts...) {
				t.Errorf("%s: %s evaluates an assertion in a release build", dir, name)
			}
		}
	}
}

func TestUnguardedAssertionIsFound(t *testing.T) {
	got := unguarded(t, `package p
		func assertA() { invariants.Assert(true, "") }
		func assertB() { assertA() }
		func good() { if invariants.Enabled && x { defer assertB() } }
		func direct() { invariants.Assert(true, "") }
		func otherwise() { if invariants.Enabled { } else { assertA() } }
		func either() { if invariants.Enabled || x { assertB() } }`)
	if want := []string{"direct", "either", "otherwise"}; !slices.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}

// unguarded returns the functions of a package that reach Assert without a guard, although their
// names do not begin with "assert" or "check". It tells functions apart only by their names.
func unguarded(t *testing.T, texts ...string) (names []string) {
	calls := map[string][]string{} // those outside a guard, by caller
	for _, text := range texts {
		file, err := parser.ParseFile(token.NewFileSet(), "", text, parser.SkipObjectResolution)
		if err != nil {
			t.Fatal(err)
		}
		for _, decl := range file.Decls {
			if f, ok := decl.(*ast.FuncDecl); ok {
				calls[f.Name.Name] = appendUnguardedCalls(calls[f.Name.Name], f)
			}
		}
	}

	assertions := []string{"Assert"}
	for i := 0; i < len(assertions); i++ {
		for caller, callees := range calls {
			switch {
			case !slices.Contains(callees, assertions[i]) || slices.Contains(assertions, caller):
			case strings.HasPrefix(strings.ToLower(caller), "assert") || strings.HasPrefix(caller, "check"):
				assertions = append(assertions, caller)
			default:
				names = append(names, caller)
			}
		}
	}
	slices.Sort(names)
	return slices.Compact(names)
}

func appendUnguardedCalls(names []string, root ast.Node) []string {
	ast.Inspect(root, func(node ast.Node) bool {
		switch n := node.(type) {
		case *ast.IfStmt:
			if !requiresEnabled(n.Cond) {
				return true
			}
			if n.Else != nil {
				names = appendUnguardedCalls(names, n.Else)
			}
			return false
		case *ast.CallExpr:
			name := types.ExprString(n.Fun)
			names = append(names, name[strings.LastIndex(name, ".")+1:])
		}
		return true
	})
	return names
}

// requiresEnabled reports whether a condition is Enabled, or a conjunction that begins with it.
func requiresEnabled(condition ast.Expr) bool {
	if and, ok := condition.(*ast.BinaryExpr); ok && and.Op == token.LAND {
		return requiresEnabled(and.X)
	}
	return types.ExprString(condition) == "invariants.Enabled"
}
