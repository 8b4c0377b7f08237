package script

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
)

// A generated program records the values that it computes, and returns them as one string. It terminates, and uses
// nothing that varies between two runs of Redis, or that the manual lists as a difference.
const (
	programHead = `local out, saved, fuel = {}, {}, 150
local function show(v, depth)
  if v ~= v then return 'nan' end
  if type(v) == 'number' then return string.format('%.17g', v) end
  if type(v) == 'string' then return v:sub(1, 40) end
  if type(v) ~= 'table' or depth == 2 then return type(v) == 'boolean' and tostring(v) or type(v) end
  local fields = {}
  for k, x in pairs(v) do fields[#fields + 1] = show(k, 2) .. '=' .. show(x, depth + 1) end
  table.sort(fields)
  return '{' .. table.concat(fields, ' ') .. '}'
end
local function log(...)
  if #out < 300 then for i = 1, select('#', ...) do out[#out + 1] = show(select(i, ...), 0) end end
  return ...
end
local function sortByFirstDigit(t)
  table.sort(t, function(a, b) return show(a, 0):byte() < show(b, 0):byte() end)
  return t
end
local function main(...)
`
	programTail = `
end
if not pcall(function() log(main(3, nil, 'v')) end) then log('failed') end
for i = 1, math.min(#saved, 20) do log(saved[i]()) end
return table.concat(out, ',')`
)

// kind is the static type of a variable. Types keep most programs from ending early with an error.
type kind int

const (
	aNumber kind = iota
	aString
	anyValue
	aList     // a sequence of numbers
	aSparse   // a table that never loses a key, so that its length does not depend on hash collisions
	aMap      // a table whose length is never taken
	anObject  // a table with metamethods
	aFunction // takes a number, and returns a number and any further values
	reserved  // a name that must not be used
)

type variable struct {
	name string
	kind kind
}

type generator struct {
	*rand.Rand
	scope   []variable
	budget  int // the number of nodes that may still be generated
	inLoop  bool
	hasDots bool
}

// generateBody returns the text between programHead and programTail.
func generateBody(seed uint64) string {
	g := generator{Rand: rand.New(rand.NewPCG(seed, 0)), budget: 40 + int(seed%200), hasDots: true}
	return g.statements(4, 12)
}

func (g *generator) pick(choices ...string) string { return choices[g.IntN(len(choices))] }

// find returns a visible variable of a kind, or "".
func (g *generator) find(k kind) string {
	names := []string{""}
	for i, v := range g.scope {
		if v.kind == k && !slices.ContainsFunc(g.scope[i+1:], func(w variable) bool { return w.name == v.name }) {
			names = append(names, v.name)
		}
	}
	if len(names) == 1 {
		return ""
	}
	return g.pick(names[1:]...)
}

// declare uses few names, so that variables often shadow each other.
func (g *generator) declare(k kind) string {
	name := string(rune('a' + g.IntN(14)))
	g.scope = append(g.scope, variable{name, k})
	return name
}

var placeholders = map[byte]kind{'N': aNumber, 'S': aString, 'A': anyValue, 'L': aList, 'P': aSparse, 'M': aMap,
	'O': anObject, 'F': aFunction}

// expand replaces the placeholders of a template from left to right. $N is an expression of a kind and @N a variable.
// $K is a key, $V a list of values, and $C the fields of a constructor. It fails if there is no suitable variable.
func (g *generator) expand(template string, depth int) (text string, ok bool) {
	var b strings.Builder
	for i := 0; i < len(template); i++ {
		c := template[i]
		if c != '$' && c != '@' {
			b.WriteByte(c)
			continue
		}
		i++
		switch letter := template[i]; {
		case c == '@':
			name := g.find(placeholders[letter])
			if name == "" {
				return "", false
			}
			b.WriteString(name)
		case letter == 'K':
			b.WriteString(g.choose(keys, depth))
		case letter == 'V':
			b.WriteString(g.values(depth))
		case letter == 'C':
			b.WriteString(g.fields(depth))
		default:
			b.WriteString(g.expr(placeholders[letter], depth))
		}
	}
	return b.String(), true
}

func (g *generator) choose(templates []string, depth int) string {
	for {
		template := g.pick(templates...)
		if strings.Contains(template, "...") && !g.hasDots {
			continue
		}
		if text, ok := g.expand(template, depth); ok {
			return text
		}
	}
}

func alternatives(s string) []string { return lines(strings.ReplaceAll(s, " | ", "\n")) }

var leaves = map[kind][]string{
	aNumber: alternatives(`@N | @N | @N | @N | @N | @N | @N | @N | 0 | 1 | 2 | 3 | 7 | 60 | 0.2 | 1.5 | (-4) | 0x10
		010 | 1e15 | 1103515245 | 2147483647 | 9007199254740993 | 1e-7 | #@L | #@P | #@S | select('#', ...)`),
	aString: alternatives(`@S | @S | @S | '' | 'a' | "b\t" | [[long]] | '12' | '\65\0z'`),
	anyValue: alternatives(`@A | @A | @A | @A | @N | @S | @M | nil | nil | true | false | false | 1 | 's' | (...)
		@M.x | @L[1]`),
	aList:     alternatives(`@L | {} | {3, 1, 2}`),
	aSparse:   alternatives(`@P | {} | {1, 2, 3} | {x = 1} | {[1] = 1, [2] = 2, [4] = 4}`),
	aMap:      alternatives(`@M | {} | {...}`),
	anObject:  alternatives(`@O | setmetatable({}, {__index = function(_, k) return k end, __len = error})`),
	aFunction: alternatives(`@F | @F | math.abs | log`),
}

var branches = map[kind][]string{
	aNumber: alternatives(`($N + $N) | $N - $N | $N * $N | ($N / $N) | ($N % $N) | $N % 7 | (- $N) | @N + @F($N)
		(2 ^ #$L) | ($A and $N or $N) | ($F)($N) | (@F($N, $V)) | @N % @F($N) | #($S) | #$L | #$P | #{$C} | ('3' * $N)
		math.floor($N) | math.max($N, $N) | math.fmod($N, 3) | (@L[$K] or 0) | select('#', $V) | (log($N))
		(tonumber($S) or 1) | #@O | table.maxn($M)`),
	aString: alternatives(`($S .. $S):sub(-9) | ($S .. #$L .. $S):sub(1, 9) | type($A) | ($A and $S or $S)
		($S):upper() | show($N, 0) | table.concat({$S, $S}, '-'):sub(2, 9)
		(($S):gsub('%d', {['1'] = 'one'})):sub(1, 9)`),
	anyValue: alternatives(`$N | $S | $M | ($A and $A) | ($A or $A) | $A and $A | $A or $A | $A and $A or $A | not $A
		not ($A) | ($A == $A) | ($A ~= $A) | $N < $N | $N <= $N | $N > $N | $N >= $N | $N == $N | $S < $S | @N < @F($N)
		($M)[$K] | @P[$K] | @L[@F($N)] | rawget($M, $K) | (select(2, 1, 2, $V)) | (log($A)) | @O[$K] | @O.y
		(pcall(function() return @A + 1 end)) | (pcall(function() return @O % 2, 2 % @O end))`),
	aList:   alternatives(`{$N, $N, ($N)} | {unpack($L)}`),
	aSparse: alternatives(`{$N, $N, [$K] = $N} | {[$K] = $N, [$K] = $S, 1} | {x = 1, y = 2, z = 3}`),
	aMap:    alternatives(`{$C} | {$V} | {x = $A, [$K] = $A, $V}`),
	anObject: alternatives(`setmetatable({}, {__index = $M, __newindex = $M}) | setmetatable({1}, {__index = $O})
		setmetatable({}, {__newindex = function(t, k, v) rawset(t, k, log(v)) end, __mod = type})`),
}

var keys = alternatives(`1 | 2 | 3 | 4 | 5 | 6 | 7 | 8 | 9 | 12 | 17 | 900 | 499543 | 2^31 | 2^53 | 0 | -1 | 1.5
	'x' | 'y' | true | #@L + 1 | #@P + 1 | #@P + 2 | bit.band(#$S, 7)`)

func (g *generator) expr(k kind, depth int) string {
	g.budget--
	switch {
	case depth <= 0 || g.budget <= 0 || g.IntN(4) == 0:
		return g.choose(leaves[k], 0)
	case k == aFunction:
		return "function" + g.function(depth-1)
	}
	return g.choose(branches[k], depth-1)
}

var lastValues = alternatives(`$A | $A | $A | ... | @F($N) | log($A, $A) | unpack($L) | select(2, 1, ...) | log()`)

func (g *generator) values(depth int) string {
	var list []string
	for range g.IntN(3) {
		list = append(list, g.expr(anyValue, depth))
	}
	return strings.Join(append(list, g.choose(lastValues, depth)), ", ")
}

// fields sometimes returns about 50 or 100 fields, because constructors store their items in groups of 50.
func (g *generator) fields(depth int) string {
	var list []string
	for i := range []int{0, 0, 0, 0, 0, 15, 47, 49, 50, 99}[g.IntN(10)] {
		list = append(list, g.pick("nil", strconv.Itoa(i), strconv.Itoa(i), strconv.Itoa(i)))
	}
	for range g.IntN(5) {
		list = append(list, g.choose([]string{"$A", "$A", "nil", "x = $A", "[-2] = $A", "y = log($V)"}, depth))
	}
	return strings.Join(append(list, g.choose([]string{"", "$V"}, depth)), ", ")
}

// function returns the parameters and the body of a function.
func (g *generator) function(depth int) string {
	outer := *g
	parameters := []string{g.declare(aNumber)}
	for range g.IntN(3) {
		parameters = append(parameters, g.declare(anyValue))
	}
	g.inLoop, g.hasDots = false, g.IntN(2) == 0
	if g.hasDots {
		parameters = append(parameters, "...")
	}
	body := g.statements(depth, 3) + "\n" + g.choose(returns, 2)
	g.scope, g.inLoop, g.hasDots = outer.scope, outer.inLoop, outer.hasDots
	return "(" + strings.Join(parameters, ", ") + ")\n" + body + " end"
}

var returns = alternatives(`return $N | return $N, $V | return @F($N, $V) | return (@F($N))`)

var simpleStatements = alternatives(`log($V) | log($V) | log(@N, @A) | @N = $N | @N = @N + 1 | @S = $S
	@A = $A | @A = $A
	@A, @A = $V | @N, @N = @N, @N | @A, @N, @A = $A, $N | @N, @A = $N, $V | @A = $V | @L = $L | @M = $M | @F($N, $V)
	@M[$K] = $A | @M.x, @M[$K] = $V | @M[$K] = nil | @M[@S], @S = $A, $S | @S, @M[@S] = $S, $A | @M[@S] = @F($N)
	@P[$K] = $N | @P[$K] = $N log(#@P) | table.insert(@P, $N) | rawset(@P, $K, $S) | @O[$K] = $A | log(@O)
	for i = 1, 9 do @P[i * 2] = i log(#@P) end | for i = 9, 1, -1 do @P[i] = i log(#@P) end
	table.insert(@L, $N) | table.insert(@L, 1, $N) | log(table.remove(@L)) | log(table.remove(@L, 1)) | log(@L, @P)
	do local t = {$C} log(#t, unpack(t)) end | do local t = {1, 2, 3, 4, 5} t[$K] = nil t[$K] = nil log(#t) end
	do local t = {$C} table.insert(t, 2, 0) log(t) end | do local t = {$C} log(table.remove(t, 1), t) end
	do local t = {unpack(@L)} for i = 1, 20 do t[#t + 1] = i * 7 end log(sortByFirstDigit(t)) end
	saved[#saved + 1] = function() return @N, @A end | saved[#saved + 1] = function() @N = @N + 1 return @N end
	saved[#saved + 1] = function() return @N end | log((pcall(function() @N = @N + 1 error({}) end)))
	do local o = {n = $N} function o:add(x, ...) self.n = self.n + x return self, ... end log(o:add(1):add(2, 3)) end
	log((function(x, ...) return arg end)($V)) | log((function(...) local first = ... return arg, first end)($V))
	do local function down(x) if x > 0 then return down(x - 1) end return x end log(down(3)) end
	do local t = {[2] = $S, [1] = $S} log(cjson.encode(t), cmsgpack.pack(t), table.concat(t), unpack(t)) end
	do local log = function(x) return log(x, 1) end log($A) end
	do local t = $M for k in pairs(t) do t[k] = nil end end`)

var conditions = alternatives(`$A | $A | $A | $A | $N < $N | true | false | nil | not $A | false and $A or $A`)

// statements leaves its variables in scope.
func (g *generator) statements(depth, maximum int) string {
	var list []string
	for n := g.IntN(maximum + 1); len(list) < n+maximum/4 && g.budget > 0; {
		list = append(list, g.statement(depth))
	}
	return strings.Join(list, ";\n")
}

// block returns statements that may end with a jump, and otherwise end with last.
func (g *generator) block(depth int, last string) string {
	outer := g.scope
	defer func() { g.scope = outer }()
	body := g.statements(depth, 3)
	switch n := g.IntN(16); {
	case n < 4 && g.inLoop:
		last = "break"
	case n == 4:
		last = g.choose(returns, 1)
	}
	return "\n" + body + "\n" + last + "\n"
}

// spendFuel is at the end of a loop, so that its beginning can be any statement.
const spendFuel = "fuel = fuel - 1 if fuel < 0 then break end"

func (g *generator) statement(depth int) string {
	g.budget--
	switch n := g.IntN(20); {
	case n < 5 || len(g.scope) < 3:
		return g.local(depth)
	case n < 13 || depth <= 0:
		return g.choose(simpleStatements, 2)
	case n < 16:
		text := "if " + g.choose(conditions, 3) + " then" + g.block(depth-1, "")
		for g.IntN(4) == 0 {
			text += "elseif " + g.choose(conditions, 2) + " then" + g.block(depth-1, "")
		}
		if g.IntN(2) == 0 {
			text += "else" + g.block(depth-1, "")
		}
		return text + "end"
	case n < 17:
		return "do" + g.block(depth-1, "") + "end"
	}
	return g.loop(depth - 1)
}

func (g *generator) local(depth int) string {
	switch k := kind(g.IntN(int(reserved) + 5)); {
	case k == aFunction && g.IntN(2) == 0:
		name := g.declare(reserved) // the function would call itself without end
		text := "local function " + name + g.function(depth-1)
		g.scope = append(slices.Clip(g.scope), variable{name, aFunction})
		return text
	case k < reserved:
		value := g.expr(k, 3)
		return "local " + g.declare(k) + " = " + value
	case k < reserved+3:
		value := g.expr(aNumber, 2)
		return "local " + g.declare(aNumber) + " = " + value
	}
	values := g.choose([]string{"", " = $V", " = $V"}, 3)
	return "local " + g.declare(anyValue) + ", " + g.declare(anyValue) + values
}

var iterators = alternatives(`ipairs($L) | pairs({unpack($L)}) | next, {unpack($L)} | next, log({1, 2}, 1)
	next, {4, 5, 6}, log(1) | ipairs({}) | next, {7}, nil | (function(_, i) if not i then return 1, 2 end end)`)

func (g *generator) loop(depth int) string {
	outer := *g
	defer func() { g.scope, g.inLoop = outer.scope, outer.inLoop }()
	var head string
	switch g.IntN(4) {
	case 0:
		head = "while " + g.choose(conditions, 2)
	case 1:
		bounds := g.choose([]string{"1, 3", "3, 1, -1", "$N, $N", "'1', 2, 0.5", "$N, $N, $N", "1, #@L"}, 1)
		head = "for " + g.declare(aNumber) + " = " + bounds
	case 2:
		values := g.choose(iterators, 1)
		head = "for " + g.declare(aNumber)
		for range g.IntN(5) {
			head += ", " + g.declare(anyValue)
		}
		head += " in " + values
	default:
		g.inLoop = true
		body := g.statements(depth, 3)
		return fmt.Sprintf("repeat\n%s\n%s until %s", body, spendFuel, g.choose(conditions, 2))
	}
	g.inLoop = true
	return head + " do" + g.block(depth, spendFuel) + "end"
}
