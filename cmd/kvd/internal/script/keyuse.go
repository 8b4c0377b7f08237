package script

import (
	"slices"
	"strings"

	"github.com/yuin/gopher-lua/ast"
	"github.com/yuin/gopher-lua/parse"
)

// This file finds out from the text of a script which arguments of its commands are elements of
// KEYS. A script that uses no other keys can run beside the other commands of its pipeline. The
// analysis errs only toward "unknown". It ignores scopes, and judges a variable by everything that
// the script ever assigns to its name.

// maxAnalyzedText bounds the time and the memory of the parser, which are not reserved.
const maxAnalyzedText = 8 << 10

// Call is a call of redis.call or redis.pcall in the text of a script.
type Call struct {
	Command string // in lower case
	// Keys is the number of first arguments after the name that are elements of KEYS.
	Keys int
	// HasOnlyKeys means that the command has no other arguments.
	HasOnlyKeys bool
}

// Calls returns all commands that the script can send. ok is false if they are unknown.
func (s *Script) Calls() (calls []Call, ok bool) {
	s.analysis.Do(func() { s.calls, s.hasKnownCalls = findCalls(s.source()) })
	return s.calls, s.hasKnownCalls
}

// callFinder visits a syntax tree.
type callFinder struct {
	calls     []*ast.FuncCallExpr
	values    map[string][]ast.Expr // of each variable; nil stands for an unknown value
	isUnknown bool
}

// reservedNames give access to commands or to KEYS. They may occur only in the forms that
// callFinder recognizes.
var reservedNames = []string{"KEYS", "redis", "server", "_G", "load", "loadstring"}

// trustedNames are the functions that may be passed KEYS.
var trustedNames = []string{"ipairs", "pairs", "unpack"}

func findCalls(source string) (calls []Call, ok bool) {
	if len(source) > maxAnalyzedText {
		return nil, false
	}
	if _, err := survey(source, sourceName); err != nil {
		return nil, false
	}
	chunk, err := parse.Parse(strings.NewReader(source), sourceName)
	f := callFinder{values: map[string][]ast.Expr{}, isUnknown: err != nil}
	f.stmts(chunk)

	for _, e := range f.calls {
		name, isLiteral := e.Args[0].(*ast.StringExpr)
		if !isLiteral {
			return nil, false
		}
		c := Call{Command: strings.ToLower(name.Value)}
		args := e.Args[1:]
		for c.Keys < len(args) && f.isKey(args[c.Keys]) {
			c.Keys++
		}
		c.HasOnlyKeys = c.Keys == len(args) ||
			(c.Keys == len(args)-1 && functionOfKeys(args[c.Keys]) == "unpack")
		if !slices.Contains(calls, c) {
			calls = append(calls, c)
		}
	}
	return calls, !f.isUnknown
}

// isKey reports whether e is an element of KEYS, or a variable that has no other values.
func (f *callFinder) isKey(e ast.Expr) bool {
	values := f.values[nameOf(e)]
	isOther := func(e ast.Expr) bool { return !isElementOfKeys(e) }
	return isElementOfKeys(e) || (len(values) > 0 && !slices.ContainsFunc(values, isOther))
}

func isElementOfKeys(e ast.Expr) bool {
	index, ok := e.(*ast.AttrGetExpr)
	return ok && nameOf(index.Object) == "KEYS"
}

// functionOfKeys returns the name of the trusted function if e calls one with only KEYS, or else
// "".
func functionOfKeys(e ast.Expr) string {
	call, ok := e.(*ast.FuncCallExpr)
	if ok && len(call.Args) == 1 && nameOf(call.Args[0]) == "KEYS" &&
		slices.Contains(trustedNames, nameOf(call.Func)) {
		return nameOf(call.Func)
	}
	return ""
}

// redisField returns the name if e has the form redis.name, or else "".
func redisField(e ast.Expr) string {
	index, ok := e.(*ast.AttrGetExpr)
	if !ok || (nameOf(index.Object) != "redis" && nameOf(index.Object) != "server") {
		return ""
	}
	if name, ok := index.Key.(*ast.StringExpr); ok {
		return name.Value
	}
	return ""
}

func sendsCommand(e ast.Expr) bool { return redisField(e) == "call" || redisField(e) == "pcall" }

// bind records the values of variables. Those beyond the values are unknown.
func (f *callFinder) bind(names []string, values []ast.Expr) {
	for i, name := range names {
		var value ast.Expr
		if i < len(values) {
			value = values[i]
		}
		f.values[name] = append(f.values[name], value)
		if slices.Contains(reservedNames, name) || slices.Contains(trustedNames, name) {
			f.isUnknown = true
		}
	}
}

// assign visits an assignment to a variable or to a field.
func (f *callFinder) assign(target ast.Expr, values []ast.Expr) {
	if field, ok := target.(*ast.AttrGetExpr); ok {
		f.exprs(field.Object, field.Key)
	} else {
		f.bind([]string{nameOf(target)}, values)
	}
}

func (f *callFinder) stmts(stmts []ast.Stmt) {
	for _, stmt := range stmts {
		switch s := stmt.(type) {
		case *ast.AssignStmt:
			for i, target := range s.Lhs {
				f.assign(target, s.Rhs[min(i, len(s.Rhs)):])
			}
			f.exprs(s.Rhs...)
		case *ast.LocalAssignStmt:
			f.bind(s.Names, s.Exprs)
			f.exprs(s.Exprs...)
		case *ast.FuncDefStmt:
			if s.Name.Func != nil {
				f.assign(s.Name.Func, nil)
			} else {
				f.bind([]string{"self"}, nil)
			}
			f.exprs(s.Name.Receiver, s.Func)
		case *ast.FuncCallStmt:
			f.exprs(s.Expr)
		case *ast.DoBlockStmt:
			f.stmts(s.Stmts)
		case *ast.WhileStmt:
			f.exprs(s.Condition)
			f.stmts(s.Stmts)
		case *ast.RepeatStmt:
			f.exprs(s.Condition)
			f.stmts(s.Stmts)
		case *ast.IfStmt:
			f.exprs(s.Condition)
			f.stmts(s.Then)
			f.stmts(s.Else)
		case *ast.NumberForStmt:
			f.bind([]string{s.Name}, nil)
			f.exprs(s.Init, s.Limit, s.Step)
			f.stmts(s.Stmts)
		case *ast.GenericForStmt:
			f.genericFor(s)
		case *ast.ReturnStmt:
			f.exprs(s.Exprs...)
		}
	}
}

func (f *callFinder) genericFor(s *ast.GenericForStmt) {
	function := functionOfKeys(s.Exprs[0])
	if len(s.Exprs) == 1 && (function == "ipairs" || function == "pairs") {
		element := &ast.AttrGetExpr{Object: &ast.IdentExpr{Value: "KEYS"}}
		f.bind(s.Names, []ast.Expr{nil, element})
	} else {
		f.bind(s.Names, nil)
		f.exprs(s.Exprs...)
	}
	f.stmts(s.Stmts)
}

// exprs visits expressions, which may be nil.
func (f *callFinder) exprs(all ...ast.Expr) {
	for _, expr := range all {
		switch e := expr.(type) {
		case *ast.IdentExpr:
			f.isUnknown = f.isUnknown || slices.Contains(reservedNames, e.Value)
		case *ast.AttrGetExpr:
			isHarmless := isElementOfKeys(e) || (redisField(e) != "" && !sendsCommand(e))
			if !isHarmless {
				f.exprs(e.Object)
			}
			f.exprs(e.Key)
		case *ast.FuncCallExpr:
			f.call(e)
		case *ast.FunctionExpr:
			f.bind(append([]string{"arg"}, e.ParList.Names...), nil)
			f.stmts(e.Stmts)
		case *ast.TableExpr:
			for _, field := range e.Fields {
				f.exprs(field.Key, field.Value)
			}
		case *ast.LogicalOpExpr:
			f.exprs(e.Lhs, e.Rhs)
		case *ast.RelationalOpExpr:
			f.exprs(e.Lhs, e.Rhs)
		case *ast.StringConcatOpExpr:
			f.exprs(e.Lhs, e.Rhs)
		case *ast.ArithmeticOpExpr:
			f.exprs(e.Lhs, e.Rhs)
		case *ast.UnaryMinusOpExpr:
			f.exprs(e.Expr)
		case *ast.UnaryNotOpExpr:
			f.exprs(e.Expr)
		case *ast.UnaryLenOpExpr:
			if nameOf(e.Expr) != "KEYS" {
				f.exprs(e.Expr)
			}
		}
	}
}

func (f *callFinder) call(e *ast.FuncCallExpr) {
	switch {
	case functionOfKeys(e) == "unpack": // the other functions return the table itself
		return
	case sendsCommand(e.Func) && len(e.Args) > 0:
		f.calls = append(f.calls, e)
	default:
		f.exprs(e.Func, e.Receiver)
	}
	f.exprs(e.Args...)
}
