package lint

import (
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"os"
	"path"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
)

// term pairs a pattern of retired words with the standard term to use instead.
type term struct{ pattern, instead string }

// retiredTerms must not appear in the manual, help, messages, API documentation or identifiers.
// Words that also have an ordinary meaning are not listed.
var retiredTerms = []term{
	{`nodes? by (?:itself|themselves)`, "standalone node"},
	{`doors?`, "front end, listener"},
	{`stands? in|standing in|stood in|stand-ins?`, "fallback replica"},
	{`owes?|owed`, "has pending hints"},
	{`heirs?`, "new target of a hint"},
	{`burial|bury|buries|buried`, "shadow"},
	{`stewards?`, "rebalance coordinator"},
	{`pledges?|pledged`, "Paxos promise"},
	{`founders?|founding|founded|founds`, "bootstrap"},
	{`outsiders?|strangers?|twins`, "rejected node, non-member, duplicate node ID"},
	{`lets? in|letting in`, "authenticate, admit"},
	{`takes? in|took in|taken in`, "receive, apply"},
	{`under way`, "in flight, in progress"},
	{`time of day`, "wall clock"},
	{`damage[sd]?`, "corruption, corrupt"},
	{`mends?|mended`, "repair"},
	{`troubles?`, "health issue"},
	{`abreast`, "concurrently"},
	{`patience`, "timeout"},
	{`its lives|its life|this life`, "incarnation"},
	{`lanes?`, "stream"},
	{`answers?|answered|answering`, "response, respond"},
	{`[Ww]hoever|[Nn]obody|[Ss]omebody|[Ee]verybody|[Aa]nybody`, "the name of the subject"},
	{`99 of 100|half of them within`, "p99, p50"},
}

// retiredInNames are ordinary words in a sentence, but a name has a more exact term for each.
var retiredInNames = []term{
	{`asks?|asked|asking|unanswered`, "request, query"},
	{`away`, "unreachable, unavailable, remote"},
	{`room`, "free space, capacity"},
	{`twin`, "duplicate"},
	{`undamaged`, "intact"},
	{`patient`, "timeout, blocking"},
	{`life|lives`, "incarnation"},
}

// documentedNames is a program that uses every Go name that the manual shows.
const documentedNames = "cmd/kvd/internal/systemtest/testdata/documented/documented.go"

// documentedPackages are the packages whose exported names are checked as well as their package
// comment.
var documentedPackages = []string{
	"lsm", "lsm/backup", "lsm/kv", "lsm/tier", "lsm/tier/s3", "lsm/tier/tierurl", "lsm/vfs",
	"lsm/ingest", "netquic", "replication", "replication/client", "replication/connect",
	"replication/cluster", "replication/node", "replication/localtxn",
}

var (
	// notProse matches code spans, link targets, Go identifiers in brackets, and the names of source
	// files and packages.
	notProse = regexp.MustCompile("`[^`\n]*`" + `|\]\([^)\s]*\)|\[\*?[\w./]+\]|\w+\.go\b|(?:^Package|──) \w+`)
	// packagePrefix matches a package name at the start of an error message.
	packagePrefix = regexp.MustCompile(`^(lsm|wal|sstable|compaction|vfs|kv|tier|tierurl|s3|netquic|` +
		`replication|client|ring|wire|register|cas|version|fields|node|door|backup): `)
	// wordOfName matches a word of an identifier or a file name. It skips initialisms.
	wordOfName = regexp.MustCompile(`[A-Z]?[a-z]+`)
	textFile   = regexp.MustCompile(`^([A-Z]+\.md|docs/.*\.(md|svg)|cmd/kvd/package/.*\.(toml|yml|yaml|json|service)|` +
		`cmd/kvd/internal/page/.*\.html|cmd/kvd/internal/web/page\.txt)$`)
)

// frozenText marks a line whose string released programs compare, so that it cannot be reworded.
const frozenText = "// wire value"

// prose is a passage that users read. In Go comments a capitalized word may be an identifier, so
// only lower-case words are compared there.
type prose struct {
	at, text  string
	isComment bool
}

func TestRetiredTerms(t *testing.T) {
	pathPattern(t, textFile.String())
	pathPattern(t, "^("+strings.Join(documentedPackages, "|")+")$")
	passages := collectProse(t)
	if len(passages) < 5000 {
		t.Fatalf("found only %d passages", len(passages))
	}
	find := termFinder(retiredTerms)
	for _, p := range passages {
		text := strings.Join(strings.Fields(notProse.ReplaceAllString(p.text, " _ ")), " ")
		if !p.isComment {
			text = strings.ToLower(text)
		}
		for _, complaint := range find(text) {
			t.Errorf("%s: %s", p.at, complaint)
		}
	}
}

// The names that the manual shows are exempt, because programs depend on them.
func TestNamesHaveNoRetiredTerms(t *testing.T) {
	data, err := os.ReadFile(path.Join(root, documentedNames))
	if err != nil {
		t.Fatal(err)
	}
	_, documented := parseSource(t, documentedNames, data)
	isSettled := map[string]bool{} // exempt, or already checked
	for n := range ast.Preorder(documented) {
		if selector, ok := n.(*ast.SelectorExpr); ok {
			isSettled[selector.Sel.Name] = true
		}
	}

	find := termFinder(slices.Concat(retiredTerms, retiredInNames))
	for _, s := range sources(t) {
		for _, name := range append(declaredNames(s.file), path.Base(s.path)) {
			if isSettled[name] {
				continue
			}
			isSettled[name] = true

			words := strings.ToLower(strings.Join(wordOfName.FindAllString(name, -1), " "))
			for _, complaint := range find(words) {
				t.Errorf("%s: in %s, %s", s.path, name, complaint)
			}
		}
	}
}

// termFinder returns a function that describes each use of one of the terms in a text.
func termFinder(terms []term) func(text string) []string {
	var patterns []string
	for _, term := range terms {
		patterns = append(patterns, "("+term.pattern+")")
	}
	retired := regexp.MustCompile(`(?:^|[^\w.-])(?:` + strings.Join(patterns, "|") + `)\b`)

	return func(text string) (complaints []string) {
		for _, m := range retired.FindAllStringSubmatch(text, -1) {
			i := slices.IndexFunc(m[1:], func(s string) bool { return s != "" })
			complaints = append(complaints, fmt.Sprintf("%q is a retired term; use: %s", m[i+1], terms[i].instead))
		}
		return complaints
	}
}

// declaredNames returns the identifiers of a file, except selectors and the keys of literals, which
// may be declared in another module.
func declaredNames(file *ast.File) (names []string) {
	isReference := map[ast.Node]bool{}
	for n := range ast.Preorder(file) {
		switch n := n.(type) {
		case *ast.SelectorExpr:
			isReference[n.Sel] = true
		case *ast.KeyValueExpr:
			isReference[n.Key] = true
		case *ast.Ident:
			if !isReference[n] {
				names = append(names, n.Name)
			}
		}
	}
	return names
}

// Errors are wrapped and shown to users, for whom a chain of package names means nothing.
func TestErrorsHaveNoPackagePrefix(t *testing.T) {
	walkSources(t, func(name string, data []byte) {
		if !isProductCode(name) {
			return
		}
		files, file := parseSource(t, name, data)
		lines := strings.Split(string(data), "\n")
		ast.Inspect(file, func(n ast.Node) bool {
			if call, ok := n.(*ast.CallExpr); ok {
				fn, ok := call.Fun.(*ast.Ident)
				return !ok || fn.Name != "panic"
			}
			if text, ok := stringValue(n); ok && packagePrefix.MatchString(text) {
				if at := files.Position(n.Pos()); !strings.Contains(lines[at.Line-1], frozenText) {
					t.Errorf("%s: %q starts with a package name", at, text)
				}
			}
			return true
		})
	})
}

func collectProse(t *testing.T) (all []prose) {
	walkSources(t, func(name string, data []byte) {
		switch {
		case isProductCode(name):
			all = append(all, goProse(t, name, data)...)
		case textFile.MatchString(name):
			for i, line := range strings.Split(string(data), "\n") {
				if strings.HasSuffix(name, ".html") {
					line = regexp.MustCompile(`\{\{.*?\}\}|<[^>]*>`).ReplaceAllString(line, " ")
				}
				all = append(all, prose{at: name + ":" + strconv.Itoa(i+1), text: line})
			}
		}
	})
	return all
}

// goProse returns the messages of a source file and the comments that go doc shows.
func goProse(t *testing.T, name string, data []byte) (all []prose) {
	files, file := parseSource(t, name, data)
	lines := strings.Split(string(data), "\n")
	ast.Inspect(file, func(n ast.Node) bool {
		text, isString := stringValue(n)
		if !isString {
			return true
		}
		at, end := files.Position(n.Pos()), files.Position(n.End())
		if strings.Contains(text, " ") && !strings.Contains(lines[end.Line-1], frozenText) {
			all = append(all, prose{at: at.String(), text: text})
		}
		return false
	})
	comments := []*ast.CommentGroup{file.Doc}
	if slices.Contains(documentedPackages, path.Dir(name)) {
		ast.FileExports(file)
		ast.Inspect(file, func(n ast.Node) bool {
			if fn, ok := n.(*ast.FuncDecl); ok && fn.Recv != nil && !isExportedType(fn.Recv.List[0].Type) {
				return false
			}
			if c, ok := n.(*ast.CommentGroup); ok && c != file.Doc {
				comments = append(comments, c)
			}
			return true
		})
	}
	for _, c := range comments {
		if c != nil {
			all = append(all, prose{files.Position(c.Pos()).String(), c.Text(), true})
		}
	}
	return all
}

func isExportedType(e ast.Expr) bool {
	if pointer, ok := e.(*ast.StarExpr); ok {
		e = pointer.X
	}
	name, ok := e.(*ast.Ident)
	return ok && name.IsExported()
}

// stringValue returns the value of a string literal or of a concatenation of literals.
func stringValue(n ast.Node) (string, bool) {
	switch n := n.(type) {
	case *ast.BasicLit:
		text, err := strconv.Unquote(n.Value)
		return text, err == nil && n.Kind == token.STRING
	case *ast.BinaryExpr:
		left, isLeft := stringValue(n.X)
		right, isRight := stringValue(n.Y)
		return left + right, isLeft && isRight
	}
	return "", false
}

func isProductCode(name string) bool {
	return strings.HasSuffix(name, ".go") && !strings.HasSuffix(name, "_test.go")
}

func parseSource(t *testing.T, name string, data []byte) (*token.FileSet, *ast.File) {
	t.Helper()
	files := token.NewFileSet()
	file, err := parser.ParseFile(files, name, data, parser.ParseComments|parser.SkipObjectResolution)
	if err != nil {
		t.Fatal(err)
	}
	return files, file
}

// walkSources visits the Go and text files of the repository, with paths relative to its root.
func walkSources(t *testing.T, visit func(name string, data []byte)) {
	t.Helper()
	files := os.DirFS(root)
	err := fs.WalkDir(files, ".", func(name string, e fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case e.IsDir() && name != "." && (e.Name() == "testdata" || e.Name()[0] == '.'):
			return fs.SkipDir
		case e.IsDir() || !isProductCode(name) && !textFile.MatchString(name):
			return nil
		}
		data, err := fs.ReadFile(files, name)
		if err == nil {
			visit(name, data)
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
}
