package lockshare

import (
	"go/ast"
	"go/build"
	"go/parser"
	"go/token"
	"go/types"
	"io/fs"
	"maps"
	"path/filepath"
	"slices"
	"strings"
)

// state is what a function has done to locks so far: true for a lock that it holds, and false for
// one that it has released, possibly for its caller.
type state map[string]bool

func (s state) apply(change state) { maps.Copy(s, change) }

// merge returns the state after two paths have joined. A lock counts as held if either holds it.
// nil is the state of a path that does not continue.
func merge(a, b state) state {
	if a == nil {
		return b
	}
	if b == nil {
		return a
	}
	both := state{}
	for _, name := range slices.Concat(slices.Collect(maps.Keys(a)), slices.Collect(maps.Keys(b))) {
		inA, okA := a[name]
		inB, okB := b[name]
		if inA || inB || okA && okB {
			both[name] = inA || inB
		}
	}
	return both
}

// source holds the analyzed packages.
type source struct {
	locate   func(file string) string
	packages map[string]*analysis // by directory
}

// at returns the state of the function that contains a line, before that line is executed.
func (s source) at(path string, line int) state {
	return s.load(filepath.Dir(path)).lines[position{path, line}]
}

func (s source) load(dir string) *analysis {
	if s.packages[dir] == nil {
		s.packages[dir] = analyze(dir, s)
	}
	return s.packages[dir]
}

// Import implements types.Importer. Packages that cannot be located stay unresolved, which only
// makes the names of some locks less precise.
func (s source) Import(path string) (*types.Package, error) {
	if dir := s.locate(path); dir != "" && s.load(dir).pkg.Name() != "" {
		return s.load(dir).pkg, nil
	}
	return nil, fs.ErrNotExist
}

type position struct {
	path string
	line int
}

// analysis finds the critical sections of one package.
type analysis struct {
	files   *token.FileSet
	info    types.Info
	pkg     *types.Package
	bodies  map[types.Object]*ast.BlockStmt
	effects map[*ast.BlockStmt]state // of a call, on its caller
	lines   map[position]state
}

func analyze(dir string, imports types.Importer) *analysis {
	a := &analysis{files: token.NewFileSet(), bodies: map[types.Object]*ast.BlockStmt{},
		effects: map[*ast.BlockStmt]state{}, lines: map[position]state{},
		info: types.Info{Types: map[ast.Expr]types.TypeAndValue{},
			Defs: map[*ast.Ident]types.Object{}, Uses: map[*ast.Ident]types.Object{}}}
	found, _ := build.ImportDir(dir, 0)
	var files []*ast.File
	for _, name := range found.GoFiles {
		if f, err := parser.ParseFile(a.files, filepath.Join(dir, name), nil, 0); err == nil {
			files = append(files, f)
		}
	}
	config := types.Config{Importer: imports, Error: func(error) {}}
	a.pkg, _ = config.Check(found.Name, a.files, files, &a.info)
	var all []*ast.BlockStmt // outer functions first
	for _, f := range files {
		for n := range ast.Preorder(f) {
			if fn, ok := n.(*ast.FuncDecl); ok && fn.Body != nil {
				a.bodies[a.info.Defs[fn.Name]], all = fn.Body, append(all, fn.Body)
			} else if fn, ok := n.(*ast.FuncLit); ok && a.line(fn.Pos()) != a.line(fn.End()) {
				all = append(all, fn.Body)
			}
		}
	}
	for _, body := range all {
		a.function(body)
	}
	return a
}

func (a *analysis) line(pos token.Pos) int { return a.files.Position(pos).Line }

// function records the states in a function, and returns the one with which its last statement
// leaves it.
func (a *analysis) function(body *ast.BlockStmt) state {
	if effect, ok := a.effects[body]; ok {
		return effect
	}
	a.effects[body] = nil // ends a recursion
	w := walk{analysis: a, deferred: state{}}
	last := w.block(body.List, state{})
	if last == nil {
		last = w.returned
	}
	effect := state{}
	effect.apply(last)
	effect.apply(w.deferred)
	a.effects[body] = effect
	return effect
}

// walk follows the statements of one function.
type walk struct {
	*analysis
	deferred state
	returned state // at the latest return statement
}

func (w *walk) block(list []ast.Stmt, s state) state {
	for _, stmt := range list {
		if s == nil {
			s = state{} // reached by a jump
		}
		s = w.statement(stmt, s)
	}
	return s
}

// statement returns the state after stmt, or nil if control does not get there. It does not change
// s.
func (w *walk) statement(stmt ast.Stmt, s state) state {
	if stmt == nil {
		return s
	}
	path := w.files.Position(stmt.Pos()).Filename
	for line := w.line(stmt.Pos()); line <= w.line(stmt.End()); line++ {
		w.lines[position{path, line}] = s // nested statements replace it
	}
	switch stmt := stmt.(type) {
	case *ast.BlockStmt:
		return w.block(stmt.List, s)
	case *ast.LabeledStmt:
		return w.statement(stmt.Stmt, s)
	case *ast.IfStmt:
		s = w.calls(stmt.Init, s)
		then, otherwise := w.calls(stmt.Cond, s), s // a TryLock succeeds in one branch
		if _, isFlag := stmt.Cond.(*ast.Ident); isFlag && stmt.Else == nil {
			// As in "if locked { mu.Unlock() }", where the other branch does not hold the lock.
			if after := w.block(stmt.Body.List, s); after != nil {
				return after
			}
		}
		if not, ok := stmt.Cond.(*ast.UnaryExpr); ok && not.Op == token.NOT {
			then, otherwise = otherwise, then
		}
		return merge(w.block(stmt.Body.List, then), w.statement(stmt.Else, otherwise))
	case *ast.ForStmt:
		return merge(s, w.block(stmt.Body.List, s))
	case *ast.RangeStmt:
		return merge(s, w.block(stmt.Body.List, s))
	case *ast.SwitchStmt:
		return w.clauses(stmt.Body, w.calls(stmt.Init, s))
	case *ast.TypeSwitchStmt:
		return w.clauses(stmt.Body, s)
	case *ast.SelectStmt:
		return w.clauses(stmt.Body, s)
	case *ast.DeferStmt:
		w.deferred = w.calls(stmt.Call, w.deferred)
		return s
	case *ast.GoStmt:
		return s
	case *ast.ReturnStmt:
		w.returned = w.calls(stmt, s)
		return nil
	case *ast.BranchStmt:
		return nil
	}
	return w.calls(stmt, s)
}

func (w *walk) clauses(body *ast.BlockStmt, s state) state {
	after := s
	for _, clause := range body.List {
		switch clause := clause.(type) {
		case *ast.CaseClause:
			after = merge(after, w.block(clause.Body, s))
		case *ast.CommClause:
			after = merge(after, w.block(clause.Body, s))
		}
	}
	return after
}

// calls returns the state after the calls in n.
func (w *walk) calls(n ast.Node, s state) state {
	if n == nil {
		return s
	}
	s = maps.Clone(s)
	ast.Inspect(n, func(n ast.Node) bool {
		if call, ok := n.(*ast.CallExpr); ok {
			s.apply(w.effectOf(call))
		}
		_, isClosure := n.(*ast.FuncLit)
		return !isClosure
	})
	return s
}

func (w *walk) effectOf(call *ast.CallExpr) state {
	name, _ := call.Fun.(*ast.Ident)
	if method, ok := call.Fun.(*ast.SelectorExpr); ok {
		switch name = method.Sel; name.Name {
		case "Lock", "TryLock", "Acquire", "TryAcquire":
			if len(call.Args) == 0 {
				return state{w.lockName(method.X): true}
			}
		case "Unlock":
			return state{w.lockName(method.X): false}
		}
	}
	if callee := w.info.Uses[name]; callee != nil && w.bodies[callee] != nil {
		return w.function(w.bodies[callee])
	}
	return nil
}

// lockName returns "package.Type.field", or else the expression.
func (w *walk) lockName(lock ast.Expr) string {
	if field, ok := lock.(*ast.SelectorExpr); ok {
		if t := w.info.TypeOf(field.X); t != nil && t != types.Typ[types.Invalid] {
			return strings.TrimPrefix(t.String(), "*") + "." + field.Sel.Name
		}
	}
	return w.pkg.Name() + "." + types.ExprString(lock)
}
