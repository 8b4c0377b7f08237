package script

import (
	"fmt"
	"math"
	"slices"
	"strconv"

	"github.com/yuin/gopher-lua/ast"
)

// The globals that instrumented code calls; see operators.go. A script cannot spell their names.
const (
	opConcat    = "(concat)"
	opClosure   = "(closure)"
	opForNumber = "(for)"
	opClose     = "(close)"
	opArg       = "(arg)"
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

// tooDeep begins with the words of Lua.
const tooDeep = "chunk has too many syntax levels: the limit is 500"

// instrumenter rewrites a syntax tree so that each concatenation and each closure is a call of an
// operator function, which accounts for the memory that it allocates. It also avoids the constructs
// that gopher-lua compiles incorrectly.
type instrumenter struct {
	depth     int      // of the current node in the tree
	functions int      // the number of functions so far
	work      int      // estimates the time of the compiler; see maxCompileWork
	usesOfArg int      // occurrences of the name "arg" so far; see declareArg
	scope     []string // the local variables of this function and the enclosing ones
	functionState
}

// functionState describes the function that is being rewritten.
type functionState struct {
	firstLocal int             // the index of its first variable in scope
	constants  map[string]bool // approximates its constants, for the estimate of work
	loop       loopStart       // the innermost loop
	usesDots   bool            // it uses the expression "..."
}

// loopStart is the state of the instrumenter before the variables of a loop.
type loopStart struct{ locals, functions int }

// instrument rewrites a chunk. It panics with a message if the chunk exceeds a limit.
func instrument(chunk []ast.Stmt) []ast.Stmt {
	r := instrumenter{functionState: functionState{constants: map[string]bool{}}}
	return r.block(chunk)
}

func reject(at ast.PositionHolder, reason string) {
	panic(fmt.Sprintf("%d: %s", at.Line(), reason))
}

// enter accounts for a node. The caller decrements depth when it leaves the node.
func (r *instrumenter) enter(n ast.PositionHolder) {
	r.depth++
	r.work += r.depth + len(r.scope) + len(r.constants)
	switch {
	case r.depth > maxNesting:
		reject(n, tooDeep)
	case r.work > maxCompileWork:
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

func number(old ast.PositionHolder, n float64) *ast.NumberExpr {
	return at(old, &ast.NumberExpr{Value: strconv.FormatFloat(n, 'e', -1, 64)})
}

// isLocal reports whether e is a local variable of the current function.
func (r *instrumenter) isLocal(e ast.Expr) bool {
	return nameOf(e) != "" && slices.Contains(r.scope[r.firstLocal:], nameOf(e))
}

// nameOf returns the name of a variable, or "" for any other expression.
func nameOf(e ast.Expr) string {
	if name, ok := e.(*ast.IdentExpr); ok {
		return name.Value
	}
	return ""
}

// single limits an expression to one value.
func single(e ast.Expr) ast.Expr {
	switch e := e.(type) {
	// Only calls and "..." can have several values. AdjustRet has the effect of parentheses.
	case *ast.FuncCallExpr:
		e.AdjustRet = true
	case *ast.Comma3Expr:
		e.AdjustRet = true
	}
	return e
}

// operator returns a call of the named operator function, which takes and yields single values.
func operator(old ast.PositionHolder, name string, args ...ast.Expr) ast.Expr {
	single(args[len(args)-1])
	return at(old, &ast.FuncCallExpr{Func: ident(old, name), Args: args, AdjustRet: true})
}

func operatorStmt(old ast.PositionHolder, name string, args ...ast.Expr) ast.Stmt {
	return at(old, &ast.FuncCallStmt{Expr: operator(old, name, args...)})
}

// block rewrites statements that have a scope of their own.
func (r *instrumenter) block(stmts []ast.Stmt) []ast.Stmt {
	outer := len(r.scope)
	stmts = r.stmts(stmts)
	r.scope = r.scope[:outer]
	return stmts
}

// stmts rewrites statements. Unlike block, it leaves their variables in scope.
func (r *instrumenter) stmts(stmts []ast.Stmt) (out []ast.Stmt) {
	for _, stmt := range stmts {
		r.enter(stmt)
		switch s := stmt.(type) {
		case *ast.LocalAssignStmt:
			out = r.appendLocal(out, s)
		case *ast.BreakStmt:
			// The compiler does not close the upvalues of the blocks between a break and its loop.
			// That matters if the loop has variables, and a function that may have captured them.
			if n := len(r.scope) - r.loop.locals; n > 0 && r.functions > r.loop.functions {
				out = append(out, operatorStmt(s, opClose, number(s, float64(n))))
			}
			out = append(out, s)
		default:
			out = append(out, r.stmt(s))
		}
		r.depth--
	}

	return out
}

func (r *instrumenter) appendLocal(out []ast.Stmt, s *ast.LocalAssignStmt) []ast.Stmt {
	if f := r.recursiveFunction(s); f != nil {
		r.scope = append(r.scope, s.Names[0])
		r.function(f)
		return append(out, s, operatorStmt(s, opClosure, ident(s, s.Names[0])))
	}
	r.exprs(s.Exprs)
	r.scope = append(r.scope, s.Names...)
	return append(out, s)
}

// recursiveFunction returns the function that s declares, if that can refer to itself by its name.
// In Lua only "local function f" can, and only for that form does the parser set LastLine.
//
// Earlier releases of kvd also let "local f = function" refer to itself. That still works if no
// other variable is named f, because such a reference would be an error in Lua. If there is another
// f, the name denotes that variable, as in Lua.
func (r *instrumenter) recursiveFunction(s *ast.LocalAssignStmt) *ast.FunctionExpr {
	if len(s.Names) != 1 || len(s.Exprs) != 1 {
		return nil
	}
	f, ok := s.Exprs[0].(*ast.FunctionExpr)
	isPlainAssignment := ok && s.LastLine() == 0 // "local f = function"
	if isPlainAssignment && (slices.Contains(r.scope, s.Names[0]) || isGlobal(s.Names[0])) {
		return nil
	}
	return f
}

func (r *instrumenter) stmt(stmt ast.Stmt) ast.Stmt {
	switch s := stmt.(type) {
	case *ast.AssignStmt:
		return r.assign(s, s.Lhs, s.Rhs)
	case *ast.FuncDefStmt: // becomes an assignment of a function expression
		target := s.Name.Func
		if target == nil { // a method: "function object:name()"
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
		s.Condition = at(s, &ast.LogicalOpExpr{Operator: "and", Lhs: loopHead(s),
			Rhs: r.expr(s.Condition)})
		r.inLoop(nil, func() { s.Stmts = r.stmts(s.Stmts) })
	case *ast.RepeatStmt:
		r.inLoop(nil, func() {
			s.Stmts = withLoopHead(s, r.stmts(s.Stmts))
			s.Condition = r.expr(s.Condition)
		})
	case *ast.IfStmt:
		s.Condition = r.expr(s.Condition)
		s.Then = r.block(s.Then)
		s.Else = r.block(s.Else)
	case *ast.NumberForStmt:
		s.Init = r.forNumber(s.Init)
		s.Limit = r.forNumber(s.Limit)
		s.Step = r.forNumber(s.Step)
		r.inLoop([]string{s.Name}, func() { s.Stmts = r.stmts(s.Stmts) })
	case *ast.GenericForStmt:
		r.exprs(s.Exprs)
		for len(s.Names) < 3 { // the compiler initializes only as many control values as names
			s.Names = append(s.Names, "(unused)")
		}
		r.inLoop(s.Names, func() { s.Stmts = withLoopHead(s, r.stmts(s.Stmts)) })
	case *ast.ReturnStmt:
		r.exprs(s.Exprs)
	default:
		reject(s, "Lua 5.1 has no goto")
	}

	return stmt
}

// inLoop calls body in the scope of a loop that declares the given variables.
func (r *instrumenter) inLoop(names []string, body func()) {
	outer := r.loop
	r.loop = loopStart{len(r.scope), r.functions}
	r.scope = append(r.scope, names...)
	body()
	r.scope = r.scope[:r.loop.locals]
	r.loop = outer
}

// loopHead returns a condition that is always true. It ensures that the first instruction of a loop
// is not a jump, because the compiler computes a wrong address for a backward jump that leads to
// another jump.
func loopHead(loop ast.Stmt) ast.Expr {
	empty := at(loop, &ast.StringExpr{})
	return at(loop, &ast.RelationalOpExpr{Operator: "==", Lhs: empty, Rhs: empty})
}

func withLoopHead(loop ast.Stmt, body []ast.Stmt) []ast.Stmt {
	return slices.Insert(body, 0, ast.Stmt(at(loop, &ast.IfStmt{Condition: loopHead(loop)})))
}

// forNumber converts a bound of a numeric loop, which may be a string such as ARGV[1].
func (r *instrumenter) forNumber(e ast.Expr) ast.Expr {
	if e == nil {
		return nil
	}
	return operator(e, opForNumber, r.expr(e))
}

// assign evaluates all operands into temporary variables before it assigns anything. The compiler
// would otherwise overwrite variables that are still needed, as in "a, b = b, a". As in Lua, a
// local variable in a target is read last, unless a later target is that variable.
func (r *instrumenter) assign(s ast.Stmt, targets, values []ast.Expr) ast.Stmt {
	r.exprs(values)
	temps := at(s, &ast.LocalAssignStmt{})
	newTemp := func() ast.Expr {
		temps.Names = append(temps.Names, "("+strconv.Itoa(len(temps.Names))+")")
		return ident(s, temps.Names[len(temps.Names)-1])
	}
	operand := func(e ast.Expr, later []ast.Expr) ast.Expr {
		r.work += len(later)
		e = r.expr(e)
		isAssigned := func(target ast.Expr) bool { return nameOf(target) == nameOf(e) }
		if r.isLocal(e) && !slices.ContainsFunc(later, isAssigned) {
			return e
		}
		temps.Exprs = append(temps.Exprs, e)
		return newTemp()
	}

	for i, target := range targets {
		if field, ok := target.(*ast.AttrGetExpr); ok {
			field.Object = operand(field.Object, targets[i+1:])
			field.Key = operand(field.Key, targets[i+1:])
		} else {
			r.expr(target)
		}
	}

	temps.Exprs = append(temps.Exprs, values...)
	stmts := []ast.Stmt{temps}
	for _, target := range targets {
		stmts = append(stmts, at(s, &ast.AssignStmt{Lhs: []ast.Expr{target},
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
		e.Value = number(e, n).Value
		r.constants[e.Value] = true
	case *ast.StringExpr:
		r.constants[e.Value] = true
	case *ast.IdentExpr:
		r.constants[e.Value] = true
		if e.Value == "arg" {
			r.usesOfArg++
		}
	case *ast.Comma3Expr:
		r.usesDots = true
	case *ast.AttrGetExpr:
		e.Object = r.expr(e.Object)
		e.Key = r.expr(e.Key)
	case *ast.FuncCallExpr:
		r.constants[e.Method] = true
		e.Func = r.expr(e.Func)
		e.Receiver = r.expr(e.Receiver)
		r.exprs(e.Args)
	case *ast.LogicalOpExpr:
		e.Lhs = r.expr(e.Lhs)
		e.Rhs = r.expr(e.Rhs)
	case *ast.RelationalOpExpr:
		e.Lhs = r.expr(e.Lhs)
		e.Rhs = r.expr(e.Rhs)
	case *ast.ArithmeticOpExpr:
		// The operation may be folded into a new constant. r.work serves as a unique name for it.
		r.constants[strconv.Itoa(r.work)] = true
		e.Lhs = r.expr(e.Lhs)
		e.Rhs = r.expr(e.Rhs)
		return fold(e)
	case *ast.UnaryMinusOpExpr:
		e.Expr = r.expr(e.Expr)
		if n, ok := valueOf(e.Expr); ok {
			return number(e, -n)
		}
	case *ast.UnaryNotOpExpr:
		e.Expr = r.expr(e.Expr)
	case *ast.UnaryLenOpExpr:
		e.Expr = r.expr(e.Expr)
	case *ast.StringConcatOpExpr:
		return r.concat(e)
	case *ast.TableExpr:
		r.table(e)
	case *ast.FunctionExpr:
		r.function(e)
		return operator(e, opClosure, e)
	}

	return expr
}

// fold computes an operation on two literals, for which the compiler would use its own formula
// for %.
func fold(e *ast.ArithmeticOpExpr) ast.Expr {
	a, isLeftKnown := valueOf(e.Lhs)
	b, isRightKnown := valueOf(e.Rhs)
	for _, op := range arithmetic {
		if op.symbol != e.Operator || !isLeftKnown || !isRightKnown {
			continue
		}
		n := op.apply(a, b)
		if !math.IsNaN(n) && (b != 0 || e.Operator != "/") {
			return number(e, n)
		}
		// Lua computes these at run time. The compiler does not fold "nil or b".
		e.Rhs = at(e, &ast.LogicalOpExpr{Operator: "or", Lhs: at(e, &ast.NilExpr{}), Rhs: e.Rhs})
	}
	return e
}

func valueOf(e ast.Expr) (n float64, isLiteral bool) {
	if literal, ok := e.(*ast.NumberExpr); ok {
		return parseNumber(literal.Value)
	}
	return 0, false
}

// concat turns a chain such as "a .. b .. c" into one call of opConcat.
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
		reject(e, "a table constructor has too many fields: the limit is 25,000")
	}
	for _, f := range e.Fields {
		f.Key = r.expr(f.Key)
		f.Value = r.expr(f.Value)
		if f.Key != nil {
			single(f.Value)
		}
	}
}

func (r *instrumenter) function(f *ast.FunctionExpr) {
	outer := r.functionState
	usesOfArg := r.usesOfArg
	r.functions++
	r.functionState = functionState{firstLocal: len(r.scope), constants: map[string]bool{}}
	r.scope = append(r.scope, f.ParList.Names...)
	f.Stmts = r.stmts(f.Stmts)
	if f.ParList.HasVargs && r.usesOfArg > usesOfArg {
		f.Stmts = slices.Insert(f.Stmts, 0, declareArg(f, r.usesDots))
	}
	r.scope = r.scope[:r.firstLocal]
	r.functionState = outer
}

// declareArg returns the implicit variable "arg" of a function with a variable number of arguments.
// It is a table of those arguments, or nil if the function uses "...".
func declareArg(f *ast.FunctionExpr, usesDots bool) ast.Stmt {
	s := at(f, &ast.LocalAssignStmt{Names: []string{"arg"}})
	if !usesDots {
		dots := []ast.Expr{at(f, &ast.Comma3Expr{})}
		s.Exprs = []ast.Expr{at(f, &ast.FuncCallExpr{Func: ident(f, opArg), Args: dots})}
	}
	return s
}
