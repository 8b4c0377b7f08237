package script

import (
	"fmt"
	"slices"
	"strconv"

	"github.com/yuin/gopher-lua/ast"
)

// The globals that instrumented code calls; see operators.go. A script cannot spell their names.
const (
	opConcat    = "(concat)"
	opSet       = "(set)"
	opKey       = "(key)"
	opCreated   = "(created)"
	opForNumber = "(for)"
)

// Limits on the structure of a script.
const (
	maxNesting   = 500
	maxFunctions = 1000
	maxUpvalues  = 250
	maxFields    = 25_000 // gopher-lua miscompiles longer table constructors
	maxOperands  = 50     // of one call of opConcat, each of which needs a register
	// maxCompileWork bounds the compiler, which cannot be interrupted. It searches names and
	// constants linearly, so its time is quadratic.
	maxCompileWork = 100_000_000
)

// instrumenter rewrites a syntax tree so that each operation that allocates is a call of an
// operator function. It also avoids the constructs that gopher-lua compiles incorrectly.
type instrumenter struct {
	depth, functions int
	locals           int             // in scope
	constants        map[string]bool // of the current function
	work             int
}

// instrument rewrites a chunk. It panics with a message if the chunk exceeds a limit.
func instrument(chunk []ast.Stmt) []ast.Stmt {
	return (&instrumenter{constants: map[string]bool{}}).block(chunk)
}

func reject(at ast.PositionHolder, reason string) {
	panic(fmt.Sprintf("%d: %s", at.Line(), reason))
}

// enter accounts for a node. The caller decrements depth when it leaves the node.
func (r *instrumenter) enter(n ast.PositionHolder) {
	r.depth++
	r.work += r.depth + r.locals + len(r.constants)
	switch {
	case r.depth > maxNesting:
		reject(n, "chunk has too many syntax levels")
	case r.work > maxCompileWork || r.functions > maxFunctions:
		reject(n, "the script is too complex: pass its data as arguments")
	}
}

// at gives a new node the position of the node that it replaces.
func at[N ast.PositionHolder](old ast.PositionHolder, n N) N {
	n.SetLine(old.Line())
	n.SetLastLine(old.LastLine())
	return n
}

func ident(old ast.PositionHolder, name string) ast.Expr {
	return at(old, &ast.IdentExpr{Value: name})
}

// single limits an expression to one value.
func single(e ast.Expr) ast.Expr {
	switch e := e.(type) {
	case *ast.FuncCallExpr:
		e.AdjustRet = true
	case *ast.Comma3Expr:
		e.AdjustRet = true
	}
	return e
}

func isMultiple(e ast.Expr) bool {
	call, isCall := e.(*ast.FuncCallExpr)
	dots, isDots := e.(*ast.Comma3Expr)
	return isCall && !call.AdjustRet || isDots && !dots.AdjustRet
}

func operator(old ast.PositionHolder, name string, args ...ast.Expr) ast.Expr {
	single(args[len(args)-1])
	return at(old, &ast.FuncCallExpr{Func: ident(old, name), Args: args, AdjustRet: true})
}

func operatorStmt(old ast.PositionHolder, name string, args ...ast.Expr) ast.Stmt {
	return at(old, &ast.FuncCallStmt{Expr: operator(old, name, args...)})
}

func (r *instrumenter) block(stmts []ast.Stmt) (out []ast.Stmt) {
	locals := r.locals
	for _, s := range stmts {
		r.enter(s)
		if local, ok := s.(*ast.LocalAssignStmt); ok {
			out = r.appendLocal(out, local)
		} else {
			out = append(out, r.stmt(s))
		}
		r.depth--
	}
	r.locals = locals
	return out
}

func (r *instrumenter) appendLocal(out []ast.Stmt, s *ast.LocalAssignStmt) []ast.Stmt {
	r.locals += len(s.Names)
	if len(s.Names) == 1 && len(s.Exprs) == 1 {
		// The compiler lets a function refer to its own name only in this form.
		if f, ok := s.Exprs[0].(*ast.FunctionExpr); ok {
			r.function(f)
			return append(out, s, operatorStmt(s, opCreated, ident(s, s.Names[0])))
		}
	}
	r.exprs(s.Exprs)
	return append(out, s)
}

func (r *instrumenter) stmt(stmt ast.Stmt) ast.Stmt {
	switch s := stmt.(type) {
	case *ast.AssignStmt:
		return r.assign(s, s.Lhs, s.Rhs)
	case *ast.FuncDefStmt:
		target := s.Name.Func
		if target == nil {
			target = at(s, &ast.AttrGetExpr{Object: s.Name.Receiver,
				Key: at(s, &ast.StringExpr{Value: s.Name.Method})})
			s.Func.ParList.Names = slices.Insert(s.Func.ParList.Names, 0, "self")
		}
		return r.assign(s, []ast.Expr{target}, []ast.Expr{s.Func})
	case *ast.FuncCallStmt:
		s.Expr = r.expr(s.Expr)
	case *ast.DoBlockStmt:
		s.Stmts = r.block(s.Stmts)
	case *ast.WhileStmt:
		s.Condition, s.Stmts = r.expr(s.Condition), r.block(s.Stmts)
	case *ast.RepeatStmt:
		s.Condition, s.Stmts = r.expr(s.Condition), r.block(s.Stmts)
	case *ast.IfStmt:
		s.Condition, s.Then, s.Else = r.expr(s.Condition), r.block(s.Then), r.block(s.Else)
	case *ast.NumberForStmt:
		s.Init, s.Limit, s.Step = r.forNumber(s.Init), r.forNumber(s.Limit), r.forNumber(s.Step)
		s.Stmts = r.block(s.Stmts)
	case *ast.GenericForStmt:
		r.exprs(s.Exprs)
		for len(s.Exprs) < 3 && !isMultiple(s.Exprs[len(s.Exprs)-1]) {
			s.Exprs = append(s.Exprs, at(s, &ast.NilExpr{})) // or a register keeps a stale value
		}
		r.locals += len(s.Names)
		s.Stmts = r.block(s.Stmts)
		r.locals -= len(s.Names)
	case *ast.ReturnStmt:
		r.exprs(s.Exprs)
	case *ast.BreakStmt:
	default:
		reject(s, "Lua 5.1 has no goto")
	}
	return stmt
}

// forNumber converts a bound of a numeric loop, which may be a string such as ARGV[1].
func (r *instrumenter) forNumber(e ast.Expr) ast.Expr {
	if e == nil {
		return nil
	}
	return operator(e, opForNumber, r.expr(e))
}

// assign evaluates all operands into temporary variables before it assigns anything. The compiler
// would otherwise overwrite variables that are still needed, as in "a, b = b, a".
func (r *instrumenter) assign(s ast.Stmt, targets, values []ast.Expr) ast.Stmt {
	r.exprs(values)
	if field, ok := targets[0].(*ast.AttrGetExpr); ok && len(targets) == 1 && len(values) == 1 {
		return operatorStmt(s, opSet, r.expr(field.Object), r.expr(field.Key), values[0])
	}
	temps := at(s, &ast.LocalAssignStmt{})
	newTemp := func() ast.Expr {
		temps.Names = append(temps.Names, "("+strconv.Itoa(len(temps.Names))+")")
		return ident(s, temps.Names[len(temps.Names)-1])
	}
	for _, target := range targets {
		if field, ok := target.(*ast.AttrGetExpr); ok {
			temps.Exprs = append(temps.Exprs, r.expr(field.Object), r.expr(field.Key))
			field.Object, field.Key = newTemp(), newTemp()
		}
	}
	temps.Exprs = append(temps.Exprs, values...)
	stmts := []ast.Stmt{temps}
	for _, target := range targets {
		if field, ok := target.(*ast.AttrGetExpr); ok {
			stmts = append(stmts, operatorStmt(s, opSet, field.Object, field.Key, newTemp()))
			continue
		}
		stmts = append(stmts, at(s, &ast.AssignStmt{Lhs: []ast.Expr{r.expr(target)},
			Rhs: []ast.Expr{newTemp()}}))
	}
	slices.Reverse(stmts[1:]) // as in the reference implementation
	return at(s, &ast.DoBlockStmt{Stmts: stmts})
}

func (r *instrumenter) exprs(list []ast.Expr) {
	for i := range list {
		list[i] = r.expr(list[i])
	}
}

func (r *instrumenter) expr(expr ast.Expr) ast.Expr {
	if expr == nil {
		return nil
	}
	r.enter(expr)
	defer func() { r.depth-- }()
	switch e := expr.(type) {
	case *ast.NumberExpr:
		n, ok := parseNumber(e.Value) // the compiler would read 010 as octal
		if !ok {
			reject(e, "malformed number near '"+abridge(e.Value)+"'")
		}
		e.Value = strconv.FormatFloat(n, 'e', -1, 64)
		r.constants[e.Value] = true
	case *ast.StringExpr:
		r.constants[e.Value] = true
	case *ast.IdentExpr:
		r.constants[e.Value] = true
	case *ast.AttrGetExpr:
		e.Object, e.Key = r.expr(e.Object), r.expr(e.Key)
	case *ast.FuncCallExpr:
		r.constants[e.Method] = true
		e.Func, e.Receiver = r.expr(e.Func), r.expr(e.Receiver)
		r.exprs(e.Args)
	case *ast.LogicalOpExpr:
		e.Lhs, e.Rhs = r.expr(e.Lhs), r.expr(e.Rhs)
	case *ast.RelationalOpExpr:
		e.Lhs, e.Rhs = r.expr(e.Lhs), r.expr(e.Rhs)
	case *ast.ArithmeticOpExpr:
		r.constants[strconv.Itoa(r.work)] = true // it may be folded into a new constant
		e.Lhs, e.Rhs = r.expr(e.Lhs), r.expr(e.Rhs)
	case *ast.UnaryMinusOpExpr:
		e.Expr = r.expr(e.Expr)
	case *ast.UnaryNotOpExpr:
		e.Expr = r.expr(e.Expr)
	case *ast.UnaryLenOpExpr:
		e.Expr = r.expr(e.Expr)
	case *ast.StringConcatOpExpr:
		return r.concat(e)
	case *ast.TableExpr:
		r.table(e)
		return operator(e, opCreated, e)
	case *ast.FunctionExpr:
		r.function(e)
		return operator(e, opCreated, e)
	}
	return expr
}

func (r *instrumenter) concat(e *ast.StringConcatOpExpr) ast.Expr {
	var operands []ast.Expr
	for link := e; ; {
		operands = append(operands, link.Lhs)
		next, ok := link.Rhs.(*ast.StringConcatOpExpr)
		if !ok || len(operands) == maxOperands {
			operands = append(operands, link.Rhs)
			break
		}
		link = next
	}
	r.exprs(operands)
	return operator(e, opConcat, operands...)
}

func (r *instrumenter) table(e *ast.TableExpr) {
	if len(e.Fields) > maxFields {
		reject(e, "a table constructor has too many fields")
	}
	for _, f := range e.Fields {
		f.Key, f.Value = r.expr(f.Key), r.expr(f.Value)
		if f.Key == nil {
			continue
		}
		single(f.Value)
		if _, ok := f.Key.(*ast.StringExpr); !ok {
			f.Key = operator(e, opKey, f.Key)
		}
	}
}

func (r *instrumenter) function(f *ast.FunctionExpr) {
	locals, constants := r.locals, r.constants
	r.functions++
	r.locals, r.constants = locals+len(f.ParList.Names), map[string]bool{}
	f.Stmts = r.block(f.Stmts)
	r.locals, r.constants = locals, constants
}
