package lint

import (
	"fmt"
	"go/ast"
	"go/constant"
	"go/token"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"
)

// statedLimits are passages of the manual, by page. A placeholder {KIND PACKAGE.NAME} stands for the value of a
// constant, as a count, a size or a time. PACKAGE is the name of its directory.
var statedLimits = map[string][]string{
	"docs/reference/limits.md": {
		"| Key | 1 to {count wire.MaxObjectKeyBytes} bytes | 1 to {count kv.MaxKeyBytes} bytes |",
		"| Value | {size wire.MaxObjectValueBytes} | {size kv.MaxValueBytes} |",
		"one message of {size version.MaxBytes}",
		"more than {count version.MaxSiblings} siblings",

		"| Nodes | {count ring.MaxMembers} |",
		"| Replicas of a key | {count ring.MaxReplicas} |",
		"| Text of all bucket rules | {count ring.MaxBucketsBytes} bytes |",
		"| Hints on a node for one target | {count wire.HintsMax} |",
		"| Requests in flight on a node | one for each {size cluster.pendingBytes} of",
		"| Wait of `kvd checkpoint`, `compact` and `scrub` | {time cli.CompactTimeout} |",
		"| Wait of `kvd backup` | {time nodebackup.Timeout} per node |",

		"| {count wire.MaxTxnKeys} of each in one partition; {count wire.MaxSpanningTxnKeys} in total |",
		"| {count wire.MaxStandaloneTxnKeys} of each |",
		"| Keys and values in the request | {size wire.MaxTxnBytes} in one partition;",
		"| Length of a hold | {time hold.Time}, or four round trips between the replicas; {time hold.MaxTime} with",
		"| Reads that wait for one key | {count hold.MaxReaders};",
		"holds one after the other | {count settled.orderedTurns},",
		"| Values that are read | {size cas.maxReadBytes} |",
		"only overwritten | {size cas.MaxFetchedBytes} | {size standalone.maxFetchedBytes},",
		"A batch has 1 to {count wire.MaxBatchWrites} writes and at most {size wire.maxBatchBytes}.",
		"| Values that a transaction reads | {size client.maxRecordedBytes}.",

		"| Buckets with a feed | {count ring.maxFeeds}, with names of at most {size ring.maxSettingBucketBytes} |",
		"| Retention | {time ring.minFeedRetention} to {time ring.maxFeedRetention}.",
		"| Batch | {count feed.MaxKeys} keys, and about {size client.maxBatchBytes} of values |",
		"| Wait for a change | {time feed.MaxWait} per native request, and {time web.maxWait} over HTTP |",
		"| Waiting requests on a node | {count feed.MaxWaiting};",
		"| Event streams and waiting requests over HTTP | {count web.maxWatchers},",

		"| Cache buckets | {count ring.maxCaches} |",
		"| Default TTL | {time ring.minCacheTTL} to {time ring.maxCacheTTL} |",

		"| Databases | {count frontend.Databases} |",
		"| Time to execute a command | {time frontend.StoreTimeout} |",
		"{count executor.maxQueued} for one hash tag; {count cluster.maxInvocations} and " +
			"{size cluster.maxInvocationBytes} in total",
		"| Unread replies | {size tcp.maxQueuedBytes} per connection",
		"on a standalone node | {size hashpages.maxAllBytes} |",
		"each of the size of a value; {size collection.MaxBytes} in a bucket without pages",
		"also for `COPY` and `DUMP` | {size hashpages.maxAllBytes} |",
		"| {count redis.maxCombinedMembers} members and {size redis.maxCombinedBytes} of all inputs",
		"that decodes to {size rdb.maxPayloadMemory}",
		"or script decodes | {size redis.maxWorkBytes},",
		"keys that it writes | {count wire.MaxTxnKeys} each | {count wire.MaxSpanningTxnKeys} each |",
		"written values | {size wire.MaxTxnBytes} | {size wire.MaxSpanningTxnBytes} |",
		"or script | | {size executor.maxReadBytes} |",

		"| `KEYS` and `SCAN` | {count redis.maxScriptKeys} keys",
		"returns at least {count redis.minScriptScan},",
		"| Call depth; nesting of a reply | {count script.maxCallDepth} |",
		"| Call depth; nesting of a reply | {count script.maxReplyDepth} |",
		"| Values on the stack | {count script.maxStackSlots} |",
		"{count script.maxFields} fields in one table constructor",
		"| Text | {size script.maxTextBytes}, {count script.maxFunctions} functions, {count script.maxNesting} levels",
		"| {count script.maxRunning} running, and any number waiting for up to {time script.maxMediumWait} |",
		"| Slow scripts | {count script.maxRunning} running, and {count script.maxWaiting} waiting",

		"| Key | {size memcached.maxKeyBytes} |",
		"| Command line | {size memcached.maxLineBytes}; {size memcached.maxGetLineBytes} for",
		"| Opaque token of a meta command | {size memcached.maxOpaqueBytes} |",
		"| Before authentication | values of {size memcached.maxPasswordBytes},",

		"({count web.defaultPageKeys} by default), or once it has reached {size web.maxPageBytes} |",
		"| Time to receive a request | {time web.bodyTimeout} |",
		"| Time to execute a request | {time web.storeTimeout}; {time web.bulkTimeout} for `POST /v1/kv`.",

		"| Batch | {size kv.MaxBatchBytes} |",
		"{size txn.MaxReadBytes} of keys read, and {count txn.MaxAttempts} attempts",

		"| Users | {count access.MaxUsers}, and {size access.maxPolicyBytes} with their grants |",
		"| User name | {count access.maxNameBytes} letters",
		"| Certificate name | {count netquic.maxNameBytes} letters",
		"| Prefixes | {count access.MaxGrants} per user, of {size access.MaxPrefixBytes} each |",
		"an overlap of at most {time access.maxOverlap} |",

		"| Exports at a time | {count standalone.maxSnapshots}, and {count standalone.maxUserSnapshots} for one user |",
		"is suspended or killed | {time standalone.leasePeriod} |",
		"| Duration of an export | {time standalone.maxSnapshotAge} |",
		"or the first {count bulk.maxNotes} with `-o json`",
	},
	"docs/reference/compatibility.md": {
		"a `COUNT` below {count redis.minScriptScan} as {count redis.minScriptScan}.",
	},
	"docs/redis.md": {"leaves it above {size hashpages.maxSingleListBytes}",
		"again at {size hashpages.minPagedListBytes}",
		"leaves it above {size hashpages.maxSingleSortedBytes}", "again at {size hashpages.minPagedSortedBytes}"},
}

func TestManualStatesTheLimitsOfTheCode(t *testing.T) {
	placeholder := regexp.MustCompile(`\{(count|size|time) (\w+)\.(\w+)\}`)
	for page, passages := range statedLimits {
		data, err := os.ReadFile(filepath.Join(root, page))
		if err != nil {
			t.Fatal(err)
		}
		text := strings.Join(strings.Fields(string(data)), " ")
		for _, passage := range passages {
			want := placeholder.ReplaceAllStringFunc(passage, func(s string) string {
				m := placeholder.FindStringSubmatch(s)
				n, _ := constant.Int64Val(constantValue(t, m[2], m[3]))
				return formatLimit(m[1], n)
			})
			if !strings.Contains(text, want) {
				t.Errorf("%s does not say %q, from %q", page, want, passage)
			}
		}
	}
}

// formatLimit returns n in the largest unit of its kind that divides it.
func formatLimit(kind string, n int64) string {
	type unit struct {
		name string
		size int64
	}
	units := map[string][]unit{
		"size": {{"GiB", 1 << 30}, {"MiB", 1 << 20}, {"KiB", 1 << 10}, {"bytes", 1}},
		"time": {{"days", int64(24 * time.Hour)}, {"hours", int64(time.Hour)}, {"minutes", int64(time.Minute)},
			{"seconds", int64(time.Second)}, {"ms", int64(time.Millisecond)}},
	}
	for _, u := range units[kind] {
		if n == u.size {
			return "1 " + strings.TrimSuffix(u.name, "s")
		} else if n%u.size == 0 {
			return formatLimit("count", n/u.size) + " " + u.name
		}
	}
	if n < 1000 {
		return strconv.FormatInt(n, 10)
	}
	return fmt.Sprintf("%s,%03d", formatLimit("count", n/1000), n%1000)
}

// constantValue evaluates a package-level constant from the source text, because most limits are not exported.
func constantValue(t *testing.T, pkg, name string) constant.Value {
	t.Helper()
	units := map[string]time.Duration{"Millisecond": time.Millisecond, "Second": time.Second, "Minute": time.Minute,
		"Hour": time.Hour}
	if d, ok := units[name]; ok && pkg == "time" {
		return constant.MakeInt64(int64(d))
	}
	for _, s := range sources(t) {
		if s.isTest || path.Base(s.dir()) != pkg {
			continue
		}
		for _, decl := range s.file.Decls {
			d, ok := decl.(*ast.GenDecl)
			if !ok || d.Tok != token.CONST {
				continue
			}
			for _, spec := range d.Specs {
				v := spec.(*ast.ValueSpec)
				for i, value := range v.Values {
					if v.Names[i].Name == name {
						return evaluate(t, pkg, value)
					}
				}
			}
		}
	}
	t.Fatalf("there is no constant %s.%s", pkg, name)
	return nil
}

func evaluate(t *testing.T, pkg string, expr ast.Expr) constant.Value {
	t.Helper()
	switch e := expr.(type) {
	case *ast.BasicLit:
		return constant.MakeFromLiteral(e.Value, e.Kind, 0)
	case *ast.Ident:
		return constantValue(t, pkg, e.Name)
	case *ast.SelectorExpr:
		return constantValue(t, fmt.Sprint(e.X), e.Sel.Name)
	case *ast.ParenExpr:
		return evaluate(t, pkg, e.X)
	case *ast.BinaryExpr:
		x, y := evaluate(t, pkg, e.X), evaluate(t, pkg, e.Y)
		if e.Op == token.SHL {
			bits, _ := constant.Uint64Val(y)
			return constant.Shift(x, e.Op, uint(bits))
		}
		return constant.BinaryOp(x, e.Op, y)
	}
	t.Fatalf("a limit of package %s has an unsupported expression of type %T", pkg, expr)
	return nil
}
