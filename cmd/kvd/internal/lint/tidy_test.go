package lint

import (
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
)

// root is the root directory of the module.
const root = "../../../.."

const (
	lineColumnsMax = 100
	testColumnsMax = 120
	tabColumns     = 4
)

// protocols are the subsystems of a member, which only its core connects.
const protocols = "replication/internal/(dynamo/(quorum|repair)|linear$|member/topology)"

// belowCore are the packages in replication/internal other than the core and the simulator that runs it.
const belowCore = "cas|dynamo|eviction|feed|invariants|linear|member|register|sender|standalone"

// values are the packages of replication that clients and commands share with nodes.
const values = "access|client|fields|localtxn|ring|stats|version|wire"

// notForWeb are the command line and the other front ends, which the HTTP front end does not need.
const notForWeb = "cmd/kvd/internal/(cli|formats|memcached|rdb|redis|script)"

// forbiddenImports lists the directions in which non-test files must not import. Both sides are
// regular expressions for a directory, and include the packages below it.
var forbiddenImports = []struct{ from, to string }{
	{"wal", "sstable|compaction|lsm"},
	{"sstable", "wal|compaction|lsm$"},
	{"compaction", "wal|lsm$"},
	{"lsm/(kv|procs|budget)", "wal|sstable|compaction|lsm"},
	{"lsm/(internal|vfs|tier|ingest)", "lsm$|lsm/backup"},
	{"lsm$", "lsm/tier/.+"}, // a program that embeds the engine links no S3 client
	{"lsm|wal|sstable|compaction", "replication|netquic|bench|cmd"},
	{"netquic", "replication|bench|cmd"},
	{"replication", "bench|cmd"},
	// The order of replication: server, cluster, node, the root, the core, the protocols, what they share, and values.
	{"replication$|replication/(cluster|node|internal|" + values + ")", "netquic|replication/(server|connect)"},
	{"replication$|replication/(node|internal|" + values + ")", "replication/cluster"},
	{"replication$|replication/(internal|" + values + ")", "replication/node"},
	{"replication/(internal|" + values + ")", "replication$"},
	{"replication$|replication/node|replication/internal/(" + belowCore + ")", "replication/internal/core"},
	{"replication/internal/member/(env|replica)", protocols},
	{"replication/(" + values + ")", "replication/internal"},
	{"replication/internal/(cas|register)", "lsm$|replication/internal/(core|dynamo|linear$|member|standalone)"},
	{protocols, protocols},
	{"replication/internal/core", "replication/internal/(member/background|linear/checkpoint|standalone)|lsm$"},
	{"replication/internal/(linear/(attempt|floor)|feed|feed/capture|sender|dynamo/verdict)$",
		"lsm$|replication$|replication/internal"},
	{"replication/internal/linear/floor", "replication/(client|access)"},
	{"cmd/kvd/internal/web", notForWeb}, // TestTidyWebDependencies also follows indirect imports
	{"bench$", "lsm$|replication|netquic|cmd"},
}

// deterministic matches the files that must use no clock, global randomness, goroutine or file, so that tests and
// simulations can reproduce their results. The exceptions are the shells around them.
const (
	deterministic = `^(compaction|lsm/kv|lsm/roundtrip|lsm/internal/(manifest|walfile)|` +
		`replication(/(ring|version|wire|fields|localtxn))?|` +
		`replication/internal/(dynamo/(gossip|quorum|repair|verdict)|cas|register|core|` +
		`member/(env|peergate|topology)|` +
		`linear|linear/(attempt|floor)|feed|feed/feedserver|sender|sim|sim/\w+))/\w+\.go$|` +
		`^(lsm/batch|lsm/procs/controller|replication/stats/(throttle|counts|health)|` +
		`replication/node/(destination|layout)|` +
		`replication/cluster/(backupcheckpoint|join|layout|options|settings|start))\.go$`
	shells = `^(compaction/run|replication/wire/deadline|replication/internal/sim/run)\.go$`
)

type source struct {
	path   string // slashes, from the root of the module
	text   string
	file   *ast.File
	fset   *token.FileSet
	isTest bool
}

func (s *source) dir() string { return filepath.ToSlash(filepath.Dir(s.path)) }

// sources are the Go files of the repository, including the module bench/peers.
func sources(t *testing.T) []*source {
	t.Helper()
	all, err := parsed()
	if err != nil {
		t.Fatal(err)
	}
	if len(all) < 50 {
		t.Fatalf("found only %d Go files", len(all))
	}
	return all
}

// parsed reads all files once for all tests.
var parsed = sync.OnceValues(func() (all []*source, err error) {
	err = filepath.WalkDir(root, func(path string, d fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		hidden := strings.HasPrefix(d.Name(), ".") && path != root
		if d.IsDir() && (d.Name() == "testdata" || hidden) {
			return filepath.SkipDir
		}
		if d.IsDir() || !strings.HasSuffix(path, ".go") {
			return nil
		}
		text, err := os.ReadFile(path)
		if err != nil {
			return err
		}
		rel, err := filepath.Rel(root, path)
		if err != nil {
			return err
		}
		s := &source{path: filepath.ToSlash(rel), text: string(text), fset: token.NewFileSet()}
		s.isTest = strings.HasSuffix(path, "_test.go")
		s.file, err = parser.ParseFile(s.fset, path, text, parser.ParseComments)
		all = append(all, s)
		return err
	})
	return all, err
})

func TestTidyImports(t *testing.T) {
	sharedWithClient := []string{"linear/attempt", "feed", "feed/capture", "sender", "dynamo/verdict"}
	for _, rule := range forbiddenImports {
		from := pathPattern(t, `^(`+rule.from+`)(/|$)`)
		to := pathPattern(t, `^(`+rule.to+`)(/|$)`)
		for _, s := range sources(t) {
			if s.isTest || !from.MatchString(s.dir()) {
				continue
			}
			for _, spec := range s.file.Imports {
				path := strings.Trim(spec.Path.Value, `"`)
				// The client shares these protocols with the nodes, and a rule keeps them as light as the client.
				name := strings.TrimPrefix(path, "kvd/replication/internal/")
				isShared := s.dir() == "replication/client" && slices.Contains(sharedWithClient, name)
				isShared = isShared || s.dir() == "replication/internal/sender" && name == "linear/attempt"
				// The simulator is test support itself; see TestTidySimulatorIsOnlyForTests.
				isShared = isShared || s.dir() == "replication/internal/sim" && path == "kvd/cmd/kvprove/simnet"
				if dir, ours := strings.CutPrefix(path, "kvd/"); ours && to.MatchString(dir) && !isShared {
					t.Errorf("%s must not import %s", s.path, path)
				}
			}
		}
	}
}

func TestTidyWebDependencies(t *testing.T) {
	forbidden := pathPattern(t, `^(`+notForWeb+`)(/|$)`)
	imports := map[string][]string{}
	for _, s := range sources(t) {
		for _, spec := range s.file.Imports {
			if dir, ours := strings.CutPrefix(strings.Trim(spec.Path.Value, `"`), "kvd/"); ours && !s.isTest {
				imports[s.dir()] = append(imports[s.dir()], dir)
			}
		}
	}

	reached := []string{"cmd/kvd/internal/web"}
	for i := 0; i < len(reached); i++ {
		for _, dir := range imports[reached[i]] {
			switch {
			case forbidden.MatchString(dir):
				t.Errorf("web depends on %s through %s", dir, reached[i])
			case !slices.Contains(reached, dir):
				reached = append(reached, dir)
			}
		}
	}
	if len(reached) == 1 {
		t.Error("found no imports of web")
	}
}

// The simulator registers flags and links package testing.
func TestTidySimulatorIsOnlyForTests(t *testing.T) {
	const sim = "replication/internal/sim/"
	pathPattern(t, "^"+sim)
	for _, s := range sources(t) {
		if s.isTest || strings.HasPrefix(s.path, sim) {
			continue
		}
		for _, spec := range s.file.Imports {
			dir := strings.TrimPrefix(strings.Trim(spec.Path.Value, `"`), "kvd/") + "/"
			if strings.HasPrefix(dir, sim) {
				t.Errorf("%s must not import %s", s.path, spec.Path.Value)
			}
		}
	}
}

// TestTidyTopLevel: the top-level directories are fixed.
func TestTidyTopLevel(t *testing.T) {
	topLevel := []string{"lsm", "wal", "sstable", "compaction", "replication", "netquic", "bench", "cmd"}
	for _, s := range sources(t) {
		if first, _, _ := strings.Cut(s.dir(), "/"); !slices.Contains(topLevel, first) {
			t.Errorf("%s: Go code lies in %s", s.path, strings.Join(topLevel, ", "))
		}
	}
}

// The root of replication has only the few names that the manual shows.
func TestTidyRootOfReplicationIsSmall(t *testing.T) {
	var files []string
	for _, s := range sources(t) {
		if s.dir() == "replication" && !s.isTest {
			files = append(files, s.path)
		}
	}
	if len(files) == 0 || len(files) > 5 {
		t.Errorf("replication must have one to five source files, but has %v", files)
	}
}

// TestTidyClientHasNoEngine: a program that talks to nodes need not link one.
func TestTidyClientHasNoEngine(t *testing.T) {
	imported := map[string][]string{}
	for _, s := range sources(t) {
		for _, spec := range s.file.Imports {
			path, ours := strings.CutPrefix(strings.Trim(spec.Path.Value, `"`), "kvd/")
			if ours && !s.isTest {
				imported[s.dir()] = append(imported[s.dir()], path)
			}
		}
	}
	linked := []string{"replication/client", "replication/connect", "netquic"}
	pathPattern(t, "^("+strings.Join(linked, "|")+")$")
	for i := 0; i < len(linked); i++ {
		for _, path := range imported[linked[i]] {
			if !slices.Contains(linked, path) {
				linked = append(linked, path)
			}
		}
	}
	for _, engine := range []string{"lsm", "sstable", "wal", "compaction", "replication",
		"replication/node", "replication/cluster"} {
		if slices.Contains(linked, engine) {
			t.Errorf("a client links %s", engine)
		}
	}
	if !slices.Contains(linked, "replication/wire") {
		t.Errorf("the test looks for the wrong thing: %v", linked)
	}
}

func TestTidyLineWidth(t *testing.T) {
	for _, s := range sources(t) {
		columnsMax := lineColumnsMax
		if s.isTest {
			columnsMax = testColumnsMax
		}
		for i, line := range strings.Split(s.text, "\n") {
			columns := len([]rune(line)) + (tabColumns-1)*strings.Count(line, "\t")
			if columns > columnsMax && !strings.Contains(line, "://") {
				t.Errorf("%s:%d has %d columns, more than %d", s.path, i+1, columns, columnsMax)
			}
		}
	}
}

func TestTidyPackageDocs(t *testing.T) {
	docs, dirs := map[string]string{}, map[string]bool{}
	for _, s := range sources(t) {
		if s.isTest {
			continue
		}
		dirs[s.dir()] = true
		if s.file.Doc != nil {
			docs[s.dir()] += s.file.Doc.Text()
		}
	}
	for dir := range dirs {
		if len(docs[dir]) < 200 {
			t.Errorf("%s does not explain itself: its package comment has %d characters", dir,
				len(docs[dir]))
		}
		switch filepath.Base(dir) {
		case "util", "utils", "common", "base", "helpers", "internal", "pkg", "misc":
			t.Errorf("%s: name the package after what it does", dir)
		}
	}
}

func TestTidyWords(t *testing.T) {
	unfinished := regexp.MustCompile(`\b(` + "TO" + `DO|FIX` + `ME|XX` + `X)\b`)
	for _, s := range sources(t) {
		if at := unfinished.FindString(s.text); at != "" {
			t.Errorf("%s says %s: finish it or leave it out", s.path, at)
		}
		isCommand := s.file.Name.Name == "main" || strings.HasPrefix(s.path, "cmd/")
		printsTraces := s.dir() == "replication/internal/sim"
		if s.isTest || isCommand || printsTraces || strings.HasPrefix(s.path, "bench/peers/") {
			continue
		}
		for _, call := range []string{"fmt.Print", "log.Fatal", "os.Exit(", "println("} {
			if strings.Contains(s.text, "\t"+call) {
				t.Errorf("%s calls %s: a library returns errors", s.path, call)
			}
		}
	}
}

func TestTidyPureFiles(t *testing.T) {
	pure, exempt := pathPattern(t, deterministic), pathPattern(t, shells)
	found := 0
	for _, s := range sources(t) {
		if s.isTest || !pure.MatchString(s.path) || exempt.MatchString(s.path) {
			continue
		}
		found++
		for _, call := range []string{"time.Now(", "time.Since(", "rand.Int", "\tgo ", "os.Open"} {
			if strings.Contains(s.text, call) {
				t.Errorf("%s must be deterministic, but has %q", s.path, call)
			}
		}
	}
	if found < 100 {
		t.Errorf("only %d files are checked; correct the pattern", found)
	}
}

// The core performs no I/O: it returns effects, and its shell performs them.
func TestTidyCoreHasNoIO(t *testing.T) {
	forbidden := regexp.MustCompile(`^"(os|net|io|log|syscall)[/"]`)
	found := 0
	for _, s := range sources(t) {
		if s.isTest || s.dir() != "replication/internal/core" {
			continue
		}
		found++
		for _, spec := range s.file.Imports {
			if forbidden.MatchString(spec.Path.Value) {
				t.Errorf("%s must not import %s", s.path, spec.Path.Value)
			}
		}
	}
	if found == 0 {
		t.Error("no file is checked")
	}
}

// TestTidyClock: nothing in the engine depends on the wall clock, which jumps. Durations come from
// differences of two readings, for which Go has the monotonic clock; whatever strips that, or turns
// a moment into a number that could be stored, is forbidden.
func TestTidyClock(t *testing.T) {
	wall := regexp.MustCompile(`\.(Unix|UnixNano|UnixMicro|UnixMilli|UTC|Local|Round|Truncate|` +
		`MarshalBinary|MarshalText|AppendFormat|Format)\((0|time\.|\))|time\.(Date|Parse|Unix)\w*\(`)
	engine := pathPattern(t, `^(wal|sstable|compaction|lsm|lsm/(procs|vfs)|lsm/internal/(datadir|manifest|memindex|`+
		`rangedel|overlay|sequence|txn|remote|repair|snapshots|spans|walfile|filecache))$`)
	for _, s := range sources(t) {
		if !engine.MatchString(s.dir()) {
			continue
		}
		if at := wall.FindString(s.text); at != "" && !s.isTest {
			t.Errorf("%s: %q reads the time of day", s.path, at)
		}
	}
	if !wall.MatchString("now := time.Now().UnixNano()") {
		t.Error("the test looks for the wrong thing")
	}
}

// TestTidyMmap: no file is mapped into memory, where a full or broken disk would be a fault that
// kills the process instead of an error. Memtables and cache are mapped, without a file, and so are the
// queues of io_uring, which are kernel memory. The one exception is vfs.Map in package filecache,
// which turns a fault into an error; see filecache.TestFaultInAMappingIsAnError.
func TestTidyMmap(t *testing.T) {
	mapped := 0
	for _, s := range sources(t) {
		if s.isTest || strings.HasPrefix(s.path, "bench/peers/") || s.path == "lsm/internal/uring/ring_linux.go" {
			continue
		}
		if strings.Contains(s.text, "vfs.Map(") && s.path != "lsm/internal/filecache/mapping.go" {
			t.Errorf("%s maps a file", s.path)
		}
		if strings.Contains(s.text, "mapFile(") && !strings.Contains(s.text, "func mapFile(") &&
			s.path != "lsm/vfs/wrap.go" {
			t.Errorf("%s maps a file", s.path)
		}
		if s.path == "lsm/vfs/os_unix.go" && strings.Count(s.text, "Mmap(") == 1 &&
			strings.Contains(s.text, ", syscall.PROT_READ, ") {
			continue
		}
		if s.path == "lsm/vfs/os_read_linux.go" && strings.Count(s.text, "Mmap(") == 1 &&
			strings.Contains(s.text, ", unix.PROT_NONE, ") {
			continue // it only tests mincore, and cannot be read
		}
		calls := strings.Count(s.text, "Mmap(") + strings.Count(s.text, "MmapPtr(") +
			strings.Count(s.text, "SYS_MMAP") + strings.Count(s.text, "MapViewOfFile")
		mapped += calls
		if calls > 0 && (s.path != "sstable/offheap/mmap_unix.go" ||
			calls != strings.Count(s.text, "unix.Mmap(-1, 0, ") ||
			!strings.Contains(s.text, "unix.MAP_PRIVATE|unix.MAP_ANON|mapNoReserve)")) {
			t.Errorf("%s maps memory", s.path)
		}
	}
	if mapped != 1 {
		t.Errorf("%d mappings found, not one", mapped)
	}
}
