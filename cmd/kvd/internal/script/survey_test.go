package script

import (
	"errors"
	"runtime"
	"strings"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/frontend/memory"
	"kvd/cmd/kvprove/testform"
	"kvd/lsm/budget"
)

// filled returns a text of nearly the largest size, in which middle is repeated.
func filled(head, middle, tail string) string {
	return head + strings.Repeat(middle, (maxTextBytes-100)/len(middle)) + tail
}

func allocatedBy(do func()) int {
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	do()
	runtime.ReadMemStats(&after)
	return int(after.TotalAlloc - before.TotalAlloc)
}

func TestDeepTextIsRefusedBeforeItIsParsed(t *testing.T) {
	e := NewEngine(testLimits)
	for _, level := range []string{"{", "(", "a[", "f(", "- ", "not ", "#", "2^", "a..", "{a=", "{1,", "-(1)^",
		"function() return ", "function() do do if a then return "} {
		text := []byte(filled("return ", level, "1"))
		var err error
		size := allocatedBy(func() { _, err = e.Load(text, new(memory.Meter)) })
		isNamed := err != nil && (strings.Contains(err.Error(), "500") || strings.Contains(err.Error(), "1,000"))
		if !isNamed || size > 2<<20 {
			t.Errorf("%q: %v after %d bytes", level, err, size)
		}
	}
}

func TestLongFlatTextIsNotTakenForDeep(t *testing.T) {
	e := NewEngine(testLimits)
	for _, line := range []string{"a = -a - 1 ", "f(-1) ", "if not a then f() end ", "a = #a .. 'x' ", "-- {{{{\n",
		"f('((( function') "} {
		if _, err := e.Load([]byte("local a, f "+strings.Repeat(line, 3000)), new(memory.Meter)); err != nil {
			t.Errorf("%q: %v", line, err)
		}
	}
}

// The bound of half allows for garbage, such as the earlier copies of growing lists.
func TestSurveyCoversTheMemoryOfTheCompiler(t *testing.T) {
	testform.Slow(t)
	for _, text := range []string{filled("local a ", "a=1 ", ""), filled("", "a,", "a=1"),
		filled("local a ", "a.b,", "a=1"), filled("local a ", "a[a],", "a=1"), filled("return {", "1,", "}"),
		filled("return 1", "+1", ""), filled("local f f", "''", ""), filled("local f ", "f{}", ""),
		filled("local a ", "for a in a do end ", ""), filled("local a ", "a=a..a ", ""), filled("return '", "x", "'"),
		strings.Repeat("f(function() end) ", maxFunctions)} {
		needed, err := survey(text, sourceName)
		size := allocatedBy(func() { _, _, _ = compile(text, sourceName) })
		if err != nil || needed < size/2 {
			t.Errorf("%.30q: %d bytes for %d, %v", text, needed, size, err)
		}
	}
}

func TestLongAssignmentCountsAsWorkOfTheCompiler(t *testing.T) {
	_, _, err := compile(filled("local a ", "a.b,", "a=1"), sourceName)
	if err == nil || !strings.Contains(err.Error(), "too complex") {
		t.Error(err)
	}
}

func TestCompilerAndStacksOfAScriptAreReserved(t *testing.T) {
	e := NewEngine(Limits{Time: time.Minute, Bytes: 64 << 20})
	for text, want := range map[string]error{
		"return loadstring('return 1')()":                                  nil,
		"return loadstring(string.rep('f{}', 10000))":                      memory.ErrShort,
		"return cjson.decode(string.rep('[', 999))":                        memory.ErrShort,
		"return string.find('', string.rep('a?', 990))":                    memory.ErrShort,
		"local function f(n) if n > 0 then pcall(f, n - 1) end end f(300)": memory.ErrShort,
		"local function f(n, ...) if n > 0 then f(n - 1, ...) else for i = 1, 99 do end end end " +
			"f(6, unpack({}, 1, 7000))": memory.ErrShort,
	} {
		meter := &memory.Meter{Reservation: memory.NewReservation(budget.NewMemory(800 << 10).NewAccount(nil))}
		if _, err := run(e, Invocation{Meter: meter}, text); !errors.Is(err, want) {
			t.Errorf("%s: %v, want %v", text, err, want)
		}
	}
}
