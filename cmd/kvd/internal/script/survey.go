package script

import (
	"fmt"
	"strings"

	"github.com/yuin/gopher-lua/parse"
)

// The memory that compile needs, including the syntax tree and its rewritten form.
const (
	compiledTextBytes     = 8 // for each byte of the text
	compiledTokenBytes    = 256
	compiledAssignBytes   = 512 // more for "=" and "for", which the instrumenter expands
	compiledFunctionBytes = 20 << 10
)

// maxOpenTokens limits the tokens that wait on the parser's stack, which takes hundreds of bytes
// for each. It only has to stop a text that is far too deep, because the instrumenter applies
// maxNesting to the syntax tree.
const maxOpenTokens = 4 * maxNesting

// survey measures a chunk by its tokens, before it is parsed. It returns the memory that compile
// needs, or an error if the chunk has far too many levels or too many functions. Syntax errors are
// left to the parser, which stops no later than the scanner does here.
func survey(source, name string) (bytes int, err error) {
	scanner := parse.NewScanner(strings.NewReader(source), name)
	var lexer parse.Lexer
	bytes = compiledTextBytes*len(source) + compiledFunctionBytes
	functions := 0
	depth := 0
	starts := []int{0} // the depth just inside each open bracket or block
	for {
		token, err := scanner.Scan(&lexer)
		if err != nil || token.Type == parse.EOF {
			return bytes, nil
		}

		bytes += compiledTokenBytes
		switch token.Type {
		case '=', parse.TFor:
			bytes += compiledAssignBytes
		case parse.TFunction:
			functions++
			bytes += compiledFunctionBytes
		}

		switch token.Type {
		case '(', '{', '[', parse.TDo, parse.TIf, parse.TFunction, parse.TRepeat:
			depth++
			starts = append(starts, depth)
		case ')', '}', ']', parse.TEnd, parse.TUntil:
			depth = max(starts[len(starts)-1]-1, 0)
			starts = starts[:max(len(starts)-1, 1)]
		case '#', '-', '^', parse.TNot, parse.T2Comma: // these wait for their right operand
			depth++
		case '=', ',', ';', parse.TThen, parse.TAnd, parse.TOr: // that operand has ended
			depth = starts[len(starts)-1]
		}

		switch {
		case depth > maxOpenTokens:
			return 0, fmt.Errorf("%s:%d: %s", name, token.Pos.Line, tooDeep)
		case functions > maxFunctions:
			return 0, fmt.Errorf("%s:%d: the script has more than 1,000 functions", name,
				token.Pos.Line)
		}
	}
}
