package main_test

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

// The rules of the house, as a test: what each package may import, how long a file, a function and
// a line may be, that each package explains itself. A rule that is in the way is changed here, in
// the open.

const (
	fileLinesMax     = 600
	testFileLinesMax = 1000
	functionLinesMax = 70
	lineColumnsMax   = 100
	testColumnsMax   = 120
	tabColumns       = 4
)

// imports lists, for each package, everything outside the standard library that its non-test files
// import. A new dependency needs a line here.
var imports = map[string][]string{
	"wal": {"github.com/cespare/xxhash/v2"},
	"sstable": {
		"github.com/bits-and-blooms/bloom/v3", "github.com/cespare/xxhash/v2",
		"github.com/golang/snappy", "kvd/lsm/kv", "kvd/lsm/procs", "kvd/sstable/offheap",
		"kvd/sstable/prefetch", "kvd/sstable/rcu",
	},
	"sstable/offheap":  {"golang.org/x/sys/unix"},
	"sstable/prefetch": {},
	"compaction":       {"golang.org/x/sync/errgroup", "kvd/lsm/procs", "kvd/sstable"},
	"lsm/kv":           {},
	"lsm/procs":        {},
	"lsm/vfs":          {"golang.org/x/sys/unix", "kvd/lsm/internal/uring", "kvd/lsm/procs"},
	"lsm/backup": {
		"golang.org/x/sync/errgroup", "kvd/lsm", "kvd/lsm/internal/opened", "kvd/lsm/tier",
		"kvd/lsm/vfs", "kvd/sstable",
	},
	"lsm/internal/opened": {"kvd/lsm/tier"},

	"lsm/tier": {"golang.org/x/sys/unix"},
	"lsm/tier/s3": {
		"github.com/minio/minio-go/v7", "github.com/minio/minio-go/v7/pkg/credentials",
		"github.com/minio/minio-go/v7/pkg/encrypt", "github.com/minio/minio-go/v7/pkg/s3utils",
		"gopkg.in/ini.v1",
		"kvd/lsm/tier",
	},
	"lsm/tier/tierurl": {"kvd/lsm/tier", "kvd/lsm/tier/s3"},
	"lsm": {
		"golang.org/x/sync/errgroup",
		"kvd/compaction", "kvd/lsm/internal/datadir", "kvd/lsm/internal/manifest",
		"kvd/lsm/internal/memindex", "kvd/lsm/internal/opened", "kvd/lsm/internal/rangedel",
		"kvd/lsm/internal/remote", "kvd/lsm/internal/repair", "kvd/lsm/internal/walfile",
		"kvd/lsm/internal/snapshots", "kvd/lsm/internal/spans",
		"kvd/lsm/internal/overlay", "kvd/lsm/internal/sequence", "kvd/lsm/internal/txn",
		"kvd/lsm/kv", "kvd/lsm/procs", "kvd/lsm/tier", "kvd/lsm/vfs", "kvd/sstable",
		"kvd/sstable/rcu", "kvd/wal",
		"kvd/lsm/internal/filecache",
		"kvd/lsm/internal/scrubplan", "kvd/lsm/internal/staging",
	},
	"lsm/ingest": {"kvd/lsm/internal/datadir", "kvd/lsm/internal/staging", "kvd/lsm/kv", "kvd/lsm/vfs", "kvd/sstable"},
	"lsm/internal/staging": {
		"kvd/compaction", "kvd/lsm/internal/datadir", "kvd/lsm/internal/manifest", "kvd/lsm/kv",
		"kvd/lsm/vfs", "kvd/sstable",
	},
	"lsm/internal/filecache": {"kvd/lsm/internal/datadir", "kvd/lsm/vfs"},
	"lsm/internal/datadir": {
		"kvd/lsm/kv", "kvd/lsm/vfs", "kvd/sstable", "kvd/wal",
	},
	"lsm/internal/manifest": {
		"kvd/compaction", "kvd/lsm/internal/datadir", "kvd/lsm/internal/rangedel", "kvd/lsm/kv",
		"kvd/lsm/vfs", "kvd/sstable", "kvd/wal",
	},
	"lsm/internal/memindex": {
		"kvd/lsm/procs", "kvd/sstable", "kvd/sstable/offheap", "kvd/sstable/prefetch",
	},
	"lsm/internal/rangedel": {
		"kvd/compaction", "kvd/lsm/kv", "kvd/sstable",
	},
	"lsm/internal/remote": {
		"kvd/lsm/internal/datadir", "kvd/lsm/internal/manifest", "kvd/lsm/kv", "kvd/lsm/tier",
		"kvd/lsm/vfs", "kvd/sstable",
	},
	"lsm/internal/repair": {
		"kvd/compaction", "kvd/lsm/internal/datadir", "kvd/lsm/internal/manifest",
		"kvd/lsm/internal/rangedel", "kvd/lsm/internal/remote", "kvd/lsm/internal/walfile",
		"kvd/lsm/kv", "kvd/lsm/tier", "kvd/lsm/vfs", "kvd/sstable", "kvd/wal",
	},
	"lsm/internal/snapshots": {"kvd/sstable"},
	"lsm/internal/spans":     {"kvd/lsm/internal/rangedel", "kvd/lsm/kv", "kvd/sstable"},
	"lsm/internal/overlay":   {"kvd/lsm/kv", "kvd/sstable"},
	"lsm/internal/sequence":  {"kvd/sstable"},
	"lsm/internal/txn":       {"kvd/lsm/kv", "kvd/sstable"},
	"lsm/internal/uring":     {"golang.org/x/sys/unix"},
	"lsm/internal/walfile": {
		"kvd/lsm/internal/datadir", "kvd/lsm/kv", "kvd/lsm/vfs", "kvd/sstable", "kvd/wal",
	},
	"replication": {
		"kvd/replication/access",
		"kvd/lsm", "kvd/lsm/procs", "kvd/replication/cas", "kvd/replication/client",
		"kvd/replication/internal/background", "kvd/replication/internal/checkpoint",
		"kvd/replication/internal/env", "kvd/replication/internal/gossip",
		"kvd/replication/internal/linear", "kvd/replication/internal/quorum",
		"kvd/replication/internal/repair", "kvd/replication/internal/replica",
		"kvd/replication/internal/standalone", "kvd/replication/internal/stats",
		"kvd/replication/internal/topology", "kvd/replication/register", "kvd/replication/ring",
		"kvd/replication/version", "kvd/replication/wire",
	},
	"replication/internal/background": {"kvd/lsm/procs", "kvd/replication/internal/stats"},
	"replication/internal/checkpoint": {"kvd/replication/fields", "kvd/replication/ring"},
	"replication/internal/env": {
		"kvd/lsm", "kvd/replication/fields", "kvd/replication/internal/gossip",
		"kvd/replication/internal/replica", "kvd/replication/internal/stats",
		"kvd/replication/register", "kvd/replication/ring", "kvd/replication/version",
		"kvd/replication/wire",
	},
	"replication/internal/linear": {
		"kvd/lsm", "kvd/replication/cas", "kvd/replication/internal/env",
		"kvd/replication/internal/replica", "kvd/replication/ring", "kvd/replication/version",
		"kvd/replication/wire",
	},
	"replication/internal/quorum": {
		"github.com/cespare/xxhash/v2",
		"kvd/lsm", "kvd/replication/internal/env", "kvd/replication/internal/gossip",
		"kvd/replication/internal/replica", "kvd/replication/ring", "kvd/replication/version",
		"kvd/replication/wire",
	},
	"replication/internal/repair": {
		"kvd/lsm", "kvd/replication/internal/env", "kvd/replication/internal/gossip",
		"kvd/replication/internal/replica", "kvd/replication/internal/stats",
		"kvd/replication/ring",
	},
	"replication/internal/topology": {
		"kvd/replication/access", "kvd/replication/cas",
		"kvd/lsm", "kvd/replication/fields", "kvd/replication/internal/env",
		"kvd/replication/internal/gossip", "kvd/replication/internal/replica",
		"kvd/replication/register", "kvd/replication/ring", "kvd/replication/version",
		"kvd/replication/wire",
	},
	"replication/internal/gossip": {
		"kvd/replication/fields", "kvd/replication/ring",
	},
	"replication/internal/replica": {
		"kvd/replication/access",
		"github.com/cespare/xxhash/v2", "kvd/lsm", "kvd/lsm/kv", "kvd/replication/cas",
		"kvd/replication/register", "kvd/replication/ring", "kvd/replication/version",
		"kvd/replication/wire",
	},
	"replication/internal/standalone": {
		"kvd/replication/access",
		"kvd/lsm/ingest", "kvd/replication/internal/background",
		"kvd/lsm", "kvd/lsm/kv", "kvd/replication/cas", "kvd/replication/client",
		"kvd/replication/fields", "kvd/replication/internal/replica",
		"kvd/replication/internal/stats", "kvd/replication/ring", "kvd/replication/version",
		"kvd/replication/wire",
	},
	"replication/internal/stats": {
		"github.com/cespare/xxhash/v2", "kvd/replication/ring", "kvd/replication/wire",
	},
	"replication/cas": {
		"kvd/replication/fields", "kvd/replication/ring", "kvd/replication/version",
		"kvd/replication/wire",
	},
	"replication/client": {
		"kvd/replication/access",
		"golang.org/x/sync/semaphore", "kvd/lsm/kv", "kvd/replication/fields", "kvd/replication/ring",
		"kvd/replication/version", "kvd/replication/wire",
	},
	"replication/connect": {"kvd/netquic", "kvd/replication/client", "kvd/replication/wire"},
	"replication/wire": {
		"kvd/replication/access",
		"github.com/cespare/xxhash/v2", "kvd/lsm/kv", "kvd/replication/fields", "kvd/replication/ring",
		"kvd/replication/version",
	},
	"replication/server/internal/gate": {
		"kvd/lsm/kv", "kvd/netquic", "kvd/replication/access", "kvd/replication/fields",
		"kvd/replication/ring", "kvd/replication/wire",
	},
	"replication/server": {
		"kvd/replication/access", "kvd/replication/server/internal/gate",
		"golang.org/x/sys/unix", "kvd/lsm", "kvd/lsm/vfs", "kvd/netquic", "kvd/replication",
		"kvd/replication/cas", "kvd/replication/client", "kvd/replication/internal/env",
		"kvd/replication/internal/topology",
		"kvd/replication/ring", "kvd/replication/wire",
	},
	"replication/access": {"kvd/replication/fields"},
	"replication/fields": {},
	"replication/ring": {
		"github.com/cespare/xxhash/v2", "kvd/replication/fields", "kvd/replication/version",
	},
	"replication/register": {"kvd/replication/fields", "kvd/replication/ring"},
	"replication/simnet":   {"github.com/cespare/xxhash/v2"},
	"replication/version":  {"github.com/cespare/xxhash/v2", "kvd/replication/fields"},
	"netquic": {
		"github.com/quic-go/quic-go", "golang.org/x/net/ipv4", "golang.org/x/sync/semaphore",
		"golang.org/x/sys/unix", "kvd/lsm/procs", "kvd/netquic/internal/pki",
	},
	"netquic/internal/pki": {},
	"bench":                {"github.com/HdrHistogram/hdrhistogram-go", "kvd/lsm/procs"},
}

// pure lists the files of decisions: functions of values, without clock or chance.
var pure = []string{
	"compaction/picker.go", "compaction/targets.go", "compaction/version_filter.go", "compaction/debt.go",
	"compaction/throttle.go", "compaction/manual.go", "compaction/levels.go", "compaction/job.go",
	"compaction/subcompaction.go", "compaction/l0.go", "compaction/small_tables.go", "compaction/limits.go",
	"compaction/garbage.go",
	"lsm/internal/manifest/edit.go", "lsm/internal/manifest/state.go", "lsm/internal/walfile/record.go",
	"lsm/batch.go", "lsm/kv/batch.go", "lsm/procs/controller.go",
	"replication/ring/ring.go", "replication/ring/merkle.go", "replication/ring/level.go",
	"replication/ring/placement.go", "replication/ring/shares.go", "replication/ring/assign.go",
	"replication/ring/topology.go", "replication/ring/quorum.go",
	"replication/ring/topologybytes.go", "replication/ring/topologycheck.go",
	"replication/ring/change.go", "replication/ring/plan.go", "replication/ring/rebalance.go",
	"replication/ring/buckets.go", "replication/ring/rules.go", "replication/ring/settings.go",
	"replication/ring/moverules.go", "replication/ring/replan.go", "replication/ring/joining.go",
	"replication/ring/decommission.go", "replication/ring/recover.go", "replication/ring/voters.go",
	"replication/version/version.go", "replication/version/object.go",
	"replication/version/stub.go",
	"replication/cas/position.go", "replication/cas/record.go", "replication/cas/change.go",
	"replication/cas/acceptor.go", "replication/cas/leader.go", "replication/cas/leaderkey.go",
	"replication/cas/recovery.go", "replication/cas/message.go",
	"replication/register/value.go", "replication/register/acceptor.go",
	"replication/register/message.go", "replication/register/proposer.go",
	"replication/register/choose.go",
	"replication/wire/request.go", "replication/wire/op.go", "replication/wire/page.go",
	"replication/wire/status.go",
	"replication/fields/fields.go",
	"replication/internal/gossip/failuredetector.go",
	"replication/internal/gossip/membership.go",
	"replication/internal/gossip/message.go",
	"replication/internal/stats/throttle.go",
	"replication/shard.go", "replication/route.go", "replication/internal/env/shard.go",
	"replication/internal/env/view.go", "replication/internal/env/traffic.go",
	"replication/internal/repair/view.go", "replication/internal/topology/gate.go",
	"replication/core.go", "replication/router.go", "replication/request.go", "replication/explain.go",
	"replication/health.go", "replication/rebalance_stuck.go", "replication/admission.go",
	"replication/internal/env/ack.go", "replication/internal/env/clockskew.go",
	"replication/internal/env/cluster.go", "replication/internal/env/config.go",
	"replication/internal/env/counts.go", "replication/internal/env/env.go", "replication/internal/env/epoch.go",
	"replication/internal/env/event.go", "replication/internal/env/forward.go", "replication/internal/env/link.go",
	"replication/internal/env/message.go", "replication/internal/env/mode.go", "replication/internal/env/probe.go",
	"replication/internal/env/timers.go", "replication/internal/env/work.go",
	"replication/internal/linear/leader.go", "replication/internal/linear/mode.go",
	"replication/internal/linear/recovery.go", "replication/internal/linear/request.go",
	"replication/internal/quorum/batch.go", "replication/internal/quorum/mode.go",
	"replication/internal/quorum/peer.go", "replication/internal/quorum/read.go",
	"replication/internal/quorum/readbeforewrite.go", "replication/internal/quorum/readrepair.go",
	"replication/internal/quorum/scan.go", "replication/internal/quorum/write.go",
	"replication/internal/repair/antientropy.go", "replication/internal/repair/backoff.go",
	"replication/internal/repair/catchup.go", "replication/internal/repair/expiry.go",
	"replication/internal/repair/hintedhandoff.go", "replication/internal/repair/hintretarget.go",
	"replication/internal/repair/rebalance_cleanup.go", "replication/internal/repair/rebalance_stream.go",
	"replication/internal/repair/repair.go", "replication/internal/repair/stream.go",
	"replication/internal/repair/stream_throttle.go", "replication/internal/repair/stream_tiering.go",
	"replication/internal/repair/tombstonegc.go", "replication/internal/topology/apply.go",
	"replication/internal/topology/bootstrap.go", "replication/internal/topology/bucketrule.go",
	"replication/internal/topology/change.go", "replication/internal/topology/featurelevel.go",
	"replication/internal/topology/incarnation.go", "replication/internal/topology/manager.go",
	"replication/internal/topology/propose.go", "replication/internal/topology/rebalance_coordinator.go",
	"replication/internal/topology/rebalance_forward.go", "replication/internal/topology/rebalance_report.go",
	"replication/internal/topology/recovery.go", "replication/internal/topology/recovery_generation.go",
	"replication/internal/topology/recovery_message.go", "replication/internal/topology/topology.go",
	"replication/internal/topology/voter.go", "replication/internal/topology/users.go",
	"replication/internal/topology/users_change.go", "replication/internal/topology/users_message.go",
}

type source struct {
	path   string // slashes, from the root of the module
	text   string
	file   *ast.File
	fset   *token.FileSet
	isTest bool
}

func (s *source) dir() string { return filepath.ToSlash(filepath.Dir(s.path)) }

// sources are the Go files of the module; bench/peers is a module of its own, but of this house.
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
	root := filepath.Join("..", "..")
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
	got := map[string]map[string]bool{}
	for _, s := range sources(t) {
		if s.isTest {
			continue
		}
		for _, spec := range s.file.Imports {
			path := strings.Trim(spec.Path.Value, `"`)
			first, _, _ := strings.Cut(path, "/")
			if first != "kvd" && !strings.Contains(first, ".") {
				continue // the standard library
			}
			if got[s.dir()] == nil {
				got[s.dir()] = map[string]bool{}
			}
			got[s.dir()][path] = true
		}
	}
	for dir, want := range imports {
		for path := range got[dir] {
			if !slices.Contains(want, path) {
				t.Errorf("%s imports %s, which is not in its list", dir, path)
			}
		}
		for _, path := range want {
			if !got[dir][path] {
				t.Errorf("%s does not import %s any more: take it off the list", dir, path)
			}
		}
	}
	for dir := range got {
		if imports[dir] == nil && !strings.HasPrefix(dir, "cmd/") && !strings.HasPrefix(dir, "bench/peers") {
			t.Errorf("%s has no list of imports", dir)
		}
	}
}

// TestTidyTopLevel: what is new has its place in one of the rooms that there are.
func TestTidyTopLevel(t *testing.T) {
	rooms := []string{"lsm", "wal", "sstable", "compaction", "replication", "netquic", "bench", "cmd"}
	for _, s := range sources(t) {
		if first, _, _ := strings.Cut(s.dir(), "/"); !slices.Contains(rooms, first) {
			t.Errorf("%s: Go code lies in %s", s.path, strings.Join(rooms, ", "))
		}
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
	for i := 0; i < len(linked); i++ {
		for _, path := range imported[linked[i]] {
			if !slices.Contains(linked, path) {
				linked = append(linked, path)
			}
		}
	}
	for _, engine := range []string{"lsm", "sstable", "wal", "compaction", "replication"} {
		if slices.Contains(linked, engine) {
			t.Errorf("a client links %s", engine)
		}
	}
	if !slices.Contains(linked, "replication/wire") {
		t.Errorf("the test looks for the wrong thing: %v", linked)
	}
}

func TestTidyLengths(t *testing.T) {
	for _, s := range sources(t) {
		lines := strings.Split(s.text, "\n")
		limit, columnsMax := fileLinesMax, lineColumnsMax
		if s.isTest {
			limit, columnsMax = testFileLinesMax, testColumnsMax
		}
		if n := len(lines) - 1; n > limit {
			t.Errorf("%s has %d lines, more than %d: split it by what it is about", s.path, n, limit)
		}
		for i, line := range lines {
			columns := len([]rune(line)) + (tabColumns-1)*strings.Count(line, "\t")
			if columns > columnsMax && !strings.Contains(line, "://") {
				t.Errorf("%s:%d has %d columns, more than %d", s.path, i+1, columns, columnsMax)
			}
		}
		if s.isTest {
			continue
		}
		for _, decl := range s.file.Decls {
			fn, ok := decl.(*ast.FuncDecl)
			if !ok {
				continue
			}
			from, to := s.fset.Position(fn.Pos()).Line, s.fset.Position(fn.End()).Line
			if n := to - from + 1; n > functionLinesMax {
				t.Errorf("%s:%d: %s has %d lines, more than %d", s.path, from, fn.Name.Name, n,
					functionLinesMax)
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
		if s.isTest || strings.HasPrefix(s.path, "cmd/") || strings.HasPrefix(s.path, "bench/peers/") {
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
	found := 0
	for _, s := range sources(t) {
		if !slices.Contains(pure, s.path) {
			continue
		}
		found++
		for _, call := range []string{"time.Now(", "time.Since(", "rand.Int", "\tgo ", "os.Open"} {
			if strings.Contains(s.text, call) {
				t.Errorf("%s is a file of decisions and has %q", s.path, call)
			}
		}
	}
	if found != len(pure) {
		t.Errorf("%d of %d files of decisions are there: correct the list", found, len(pure))
	}
}

// TestTidyClock: nothing in the engine depends on the time of day, which jumps. Durations come from
// differences of two readings, for which Go has the monotonic clock; whatever strips that, or turns
// a moment into a number that could be stored, is forbidden.
func TestTidyClock(t *testing.T) {
	wall := regexp.MustCompile(`\.(Unix|UnixNano|UnixMicro|UnixMilli|UTC|Local|Round|Truncate|` +
		`MarshalBinary|MarshalText|AppendFormat|Format)\((0|time\.|\))|time\.(Date|Parse|Unix)\w*\(`)
	for _, s := range sources(t) {
		switch s.dir() {
		case "wal", "sstable", "compaction", "lsm", "lsm/procs", "lsm/vfs",
			"lsm/internal/datadir", "lsm/internal/manifest", "lsm/internal/memindex", "lsm/internal/rangedel",
			"lsm/internal/overlay", "lsm/internal/sequence", "lsm/internal/txn",
			"lsm/internal/remote", "lsm/internal/repair", "lsm/internal/snapshots", "lsm/internal/spans",
			"lsm/internal/walfile", "lsm/internal/filecache":
		default:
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
// queues of io_uring, which are kernel memory.
func TestTidyMmap(t *testing.T) {
	mapped := 0
	for _, s := range sources(t) {
		if s.isTest || strings.HasPrefix(s.path, "bench/peers/") || s.path == "lsm/internal/uring/ring_linux.go" {
			continue
		}
		calls := strings.Count(s.text, "Mmap(") + strings.Count(s.text, "MmapPtr(") +
			strings.Count(s.text, "SYS_MMAP")
		mapped += calls
		if calls > 0 && (s.path != "sstable/offheap/memory.go" ||
			calls != strings.Count(s.text, "unix.Mmap(-1, 0, ") ||
			!strings.Contains(s.text, "unix.MAP_PRIVATE|unix.MAP_ANON|mapNoReserve)")) {
			t.Errorf("%s maps memory", s.path)
		}
	}
	if mapped != 1 {
		t.Errorf("%d mappings found, not one", mapped)
	}
}
