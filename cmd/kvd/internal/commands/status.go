package commands

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/display"
	"kvd/cmd/kvd/internal/status"
	"kvd/lsm"
	"kvd/replication/client"
	"kvd/replication/stats"
	"kvd/replication/wire"
	"kvd/wal"
)

func statusCommand(env *cli.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "status",
		Short: "Show the state and statistics of one node",
		Long: `Show the state of the node at --addr: request counts, hot keys, the use of disk,
memory and connections, storage engine statistics, the last backup, and the health
issues that this node knows about. Counts are totals since the node started. To check
a whole cluster, use kvd health.`,
		Args: cli.NoArgs,
	}

	env.AddClientFlags(cmd)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		ctx, cancel := env.WithTimeout(cmd.Context())
		defer cancel()
		return env.WithClient(ctx, func(c *client.Client) error {
			return printStatus(ctx, env, c)
		})
	}
	return cmd
}

func printStatus(ctx context.Context, env *cli.Env, c *client.Client) error {
	// The node's JSON is printed unchanged, so that it keeps the fields that only a newer node has.
	if env.Output == cli.OutputJSON {
		raw, err := c.Status(ctx)
		if err != nil {
			return err
		}
		return env.PrintJSON(raw)
	}

	s, err := status.Fetch(ctx, c)
	if err != nil {
		return err
	}

	t := env.NewTable("NODE", env.Client.Addr)
	add := func(name, format string, args ...any) {
		t.Add(nil, name, fmt.Sprintf(format, args...))
	}
	add("version", "%s", s.Version)
	add("uptime", "%v", s.Uptime().Round(time.Second))
	add("engine", "%s", s.EngineText())

	requests := uint64(0)
	for _, n := range s.Requests {
		requests += n
	}

	kinds := []string{"get", "put", "delete", "apply", "scan"}
	if s.Cluster != nil {
		kinds = []string{"read", "write", "page"}
	}
	for i, kind := range kinds {
		kinds[i] = kind + " " + display.Count(int64(s.Requests[kind]))
	}

	add("requests", "%s in total (%s)", display.Count(int64(requests)), strings.Join(kinds, ", "))
	if s.Keys != nil {
		addKeyRows(s.Keys, add)
	}
	if r := s.Cluster; r != nil {
		addClusterRows(r, add)
	}
	// The first owner of a partition collects its tombstones, so a node reports only on those.
	if h := s.Health; h != nil && h.Tombstones.Partitions > 0 {
		add("as first owner", "%s", status.DescribeTombstones(&h.Tombstones))
	}
	for _, issue := range s.Issues(time.Now()) {
		add("issue", "%s", issue)
	}

	for _, u := range s.Usages(display.Bytes) {
		add(u.Name, "%s", u.Text)
	}

	add("QUIC connections", "%d open, %s in flight", s.Transport.Connections,
		display.Plural(int64(s.Transport.InFlight), "request"))
	addEngineRows(&s.Engine, add)
	if s.Backup != nil {
		add("backup", "%s", s.Backup)
	}
	return t.Flush()
}

// addKeyRows lists the hottest and the largest keys.
func addKeyRows(f *stats.KeyFigures, add func(name, format string, args ...any)) {
	const maxKeys = 5
	for _, k := range f.Hot[:min(len(f.Hot), maxKeys)] {
		add("hot key", "%s: %.0f%% of requests, %s requests/s", display.Abbreviate(k.Key()),
			100*k.Share, display.Count(int64(k.PerSecond)))
	}
	for _, k := range f.Large[:min(len(f.Large), maxKeys)] {
		add("large value", "%s: %s", display.Abbreviate(k.Key()), display.Bytes(int64(k.Bytes)))
	}
}

func addClusterRows(r *wire.Ring, add func(name, format string, args ...any)) {
	states := map[string]int{}
	hints := ""
	equal := 0 // members with which anti-entropy has found no difference in the last minute
	for _, m := range r.Members {
		states[m.State]++
		if m.Hints > 0 {
			hints += fmt.Sprintf(", %s %s pending for %s", display.Count(int64(m.Hints)),
				display.Noun(uint64(m.Hints), "hint"), m.ID)
		}
		if m.EqualSeconds != nil && *m.EqualSeconds < 60 {
			equal++
		}
	}

	add("cluster", "%s (%d alive, %d suspect, %d down); this node is %s and stores %s %s "+
		"including tombstones%s",
		display.Plural(len(r.Members), "node"), states["alive"], states["suspect"], states["down"],
		r.Self,
		display.Count(int64(r.Objects)), display.Noun(uint64(r.Objects), "key"), hints)
	add("replicas", "in sync with %d of %s, as checked by anti-entropy in the last minute", equal,
		display.Plural(len(r.Members)-1, "other node"))
}

func addEngineRows(m *lsm.Metrics, add func(name, format string, args ...any)) {
	add("memtables", "%s in the active memtable, %d waiting to be flushed",
		display.Bytes(m.MemtableBytes), m.MemtablesFrozen)
	for level, l := range m.Levels {
		if l.Tables > 0 {
			add(fmt.Sprintf("level %d", level), "%s, %s, %s %s",
				display.Plural(l.Tables, "SSTable"),
				display.Bytes(int64(l.Bytes)), display.Count(int64(l.Entries)),
				display.Noun(l.Entries, "entry"))
		}
	}

	if l := m.ValueFiles; l.Tables > 0 {
		add("values", "%s, %s, %s %s", display.Plural(l.Tables, "value file"),
			display.Bytes(int64(l.Bytes)), display.Count(int64(l.Entries)),
			display.Noun(l.Entries, "value"))
	}

	hits := "no lookups yet"
	if lookups := m.Cache.Hits + m.Cache.Misses; lookups > 0 {
		hits = fmt.Sprintf("%.1f%% hit rate", 100*float64(m.Cache.Hits)/float64(lookups))
	}

	add("cache", "%s of %s used, %s; %s of pinned filters and indexes",
		display.Bytes(m.Cache.UsedBytes), display.Bytes(m.Cache.BudgetBytes), hits,
		display.Bytes(m.Cache.PinnedBytes))
	add("WAL", "%s %s, %s, %s %s; median records per sync: %s",
		display.Count(int64(m.Log.Records)), display.Noun(m.Log.Records, "record"),
		display.Bytes(int64(m.Log.Bytes)), display.Count(int64(m.Log.Syncs)),
		display.Noun(m.Log.Syncs, "sync"),
		medianGroup(&m.Log))

	add("compaction", "%d running, %s pending, write amplification %.1f",
		m.CompactionsRunning, display.Bytes(int64(m.CompactionDebtBytes)), m.WriteAmplification())
	add("write stalls", "%d, lasting %s in total; writers throttled for %s in total", m.Stalls,
		display.Duration(m.StallTime), display.Duration(m.PaceTime))

	if t := &m.Tier; t.Requests > 0 || t.Tables > 0 {
		add("object store", "%s, %s under the prefix %s, %s of local metadata; %s %s, %d failed",
			display.Plural(t.Tables, "remote SSTable"), display.Bytes(int64(t.Bytes)), t.Prefix,
			display.Bytes(int64(t.LocalBytes)), display.Count(int64(t.Requests)),
			display.Noun(t.Requests, "request"), t.Errors)
	}

	if m.Restore.Tables > 0 {
		add("restore", "%s", restoreStatus(&m.Restore))
	}

	s := &m.Scrub
	passes := display.Plural(s.Passes, "pass")
	if s.Passes > 0 {
		passes += fmt.Sprintf(" (the last took %s)", display.Duration(s.LastPass))
	}

	add("scrub", "%s; %s of %s left in the current pass; %s found, %d repaired", passes,
		display.Bytes(s.BytesLeft), display.Bytes(s.BytesTotal), display.Plural(s.Damages,
			"corruption"), s.Healed)

	corruption := "none"
	if m.Damaged > 0 {
		corruption = display.Plural(m.Damaged, "SSTable") + ": " + strings.Join(m.DamagedFiles, " ")
		if m.Damaged > len(m.DamagedFiles) {
			corruption += " ..."
		}
	}
	add("corruption", "%s", corruption)
}

// medianGroup returns the range that the median number of records per sync lies in. m.Groups is a
// histogram with powers of two as bounds: element i counts the syncs of 2^(i-1) to 2^i-1 records.
func medianGroup(m *wal.Metrics) string {
	total := uint64(0)
	for _, n := range m.Groups {
		total += n
	}
	below := uint64(0)
	for i, n := range m.Groups {
		below += n
		if total > 0 && 2*below >= total {
			if i < 2 {
				return fmt.Sprint(i)
			}
			return fmt.Sprintf("%d-%d", uint64(1)<<(i-1), uint64(1)<<i-1)
		}
	}
	return "none"
}

// restoreStatus formats the progress of an on-demand restore.
func restoreStatus(m *lsm.RestoreMetrics) string {
	const width = 20
	left := min(float64(m.Bytes)/float64(max(m.Total, 1)), 1)
	full := int(width * (1 - left))
	text := fmt.Sprintf("[%s%s] %.0f%%; %s (%s) left to download", strings.Repeat("#", full),
		strings.Repeat(".", width-full), 100*(1-left), display.Plural(m.Tables, "SSTable"),
		display.Bytes(int64(m.Bytes)))
	if m.Failed > 0 {
		text += fmt.Sprintf("; %s corrupt in the backup", display.Plural(m.Failed, "SSTable"))
	}
	if m.Error != "" {
		text += "; retrying after error: " + display.Escape(m.Error)
	}
	return text
}
