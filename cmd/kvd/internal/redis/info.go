package redis

import (
	"fmt"
	"net"
	"os"
	"runtime/metrics"
	"slices"
	"strconv"
	"strings"
	"time"

	"kvd/cmd/kvd/internal/frontend"
)

// INFO reports only what kvd measures. It omits the other fields of Redis instead of reporting 0.

// infoSections are the sections of INFO. isNamed means that the client has asked for the section,
// or for all sections. Only then may a section be expensive to compute; see keyCounter.
var infoSections = []struct {
	name  string
	write func(s *session, w *infoWriter, isNamed bool)
}{
	{"Server", serverInfo}, {"Clients", clientsInfo}, {"Memory", memoryInfo},
	{"Persistence", fixedInfo("loading:0\r\naof_enabled:1\r\n")}, {"Stats", statsInfo},
	{"Replication", fixedInfo("role:master\r\nconnected_slaves:0\r\n")}, {"Cluster", clusterInfo},
	{"Keyspace", keyspaceInfo},
}

type infoWriter struct{ strings.Builder }

func (w *infoWriter) field(name string, value any) { fmt.Fprintf(w, "%s:%v\r\n", name, value) }

func info(s *session, r request) error {
	var w infoWriter
	has := func(word string) bool {
		return slices.ContainsFunc(r.args[1:], func(a []byte) bool { return is(a, word) })
	}
	for _, section := range infoSections {
		isNamed := has(section.name) || has("all") || has("everything")
		if !isNamed && len(r.args) > 1 && !has("default") {
			continue
		}
		if w.Len() > 0 {
			w.WriteString("\r\n")
		}
		w.WriteString("# " + section.name + "\r\n")
		section.write(s, &w, isNamed)
	}
	s.Text(w.String())
	return nil
}

// settings returns the Redis parameters that CONFIG GET reports, with values that describe kvd.
func (d *Server) settings() [][2]string {
	cache := d.o.Cache()
	return [][2]string{
		{"appendfsync", "always"}, {"appendonly", "yes"},
		{"databases", strconv.Itoa(frontend.Databases)},
		{"maxclients", strconv.Itoa(d.Limit())}, {"maxmemory", strconv.FormatInt(cache.Bytes, 10)},
		{"maxmemory-policy", evictionPolicy(cache)},
		{"proto-max-bulk-len", strconv.Itoa(limits.ArgBytes)},
		{"save", ""}, {"timeout", "0"},
	}
}

// evictionPolicy returns the Redis name for the eviction of a bucket. A cache evicts only keys that
// expire, but with a default TTL that is every key that is written.
func evictionPolicy(c frontend.Cache) string {
	switch {
	case !c.IsOn:
		return "noeviction"
	case c.TTL == 0:
		return "volatile-lru"
	}
	return "allkeys-lru"
}

func fixedInfo(text string) func(*session, *infoWriter, bool) {
	return func(_ *session, w *infoWriter, _ bool) { w.WriteString(text) }
}

func serverInfo(s *session, w *infoWriter, _ bool) {
	d := s.server
	w.field("redis_version", serverVersion)
	w.field("kvd_version", d.o.Version)
	w.field("redis_mode", d.mode())
	w.field("process_id", os.Getpid())
	if addr, ok := d.addr.(*net.TCPAddr); ok {
		w.field("tcp_port", addr.Port)
	}
	up := int64(time.Since(d.started) / time.Second)
	w.field("uptime_in_seconds", up)
	w.field("uptime_in_days", up/86400)
}

func clientsInfo(s *session, w *infoWriter, _ bool) {
	w.field("connected_clients", s.server.Count())
	w.field("maxclients", s.server.Limit())
}

func clusterInfo(s *session, w *infoWriter, _ bool) {
	w.field("cluster_enabled", map[string]int{"cluster": 1}[s.server.mode()])
}

// memoryInfo reports the resident memory of the process as used_memory, because the block cache is
// outside the Go heap. Without /proc, it reports only the memory of the Go runtime.
func memoryInfo(s *session, w *infoWriter, _ bool) {
	status, _ := os.ReadFile("/proc/self/status")
	used, isKnown := statusBytes(string(status), "VmRSS")
	if isKnown {
		w.field("used_memory_rss", used)
	} else {
		samples := []metrics.Sample{{Name: "/memory/classes/total:bytes"},
			{Name: "/memory/classes/heap/released:bytes"}}
		metrics.Read(samples)
		used = samples[0].Value.Uint64() - samples[1].Value.Uint64()
	}

	w.field("used_memory", used)
	w.field("used_memory_human", fmt.Sprintf("%.2fM", float64(used)/(1<<20)))
	if peak, ok := statusBytes(string(status), "VmHWM"); ok {
		w.field("used_memory_peak", peak)
	}

	w.field("number_of_cached_scripts", scripts.Len())
	cache := s.server.o.Cache()
	w.field("maxmemory", cache.Bytes)
	w.field("maxmemory_policy", evictionPolicy(cache))
}

// statusBytes returns a field of /proc/self/status, which has lines such as "VmRSS: 1234 kB".
func statusBytes(status, name string) (n uint64, ok bool) {
	_, rest, _ := strings.Cut(status, "\n"+name+":")
	number, _, _ := strings.Cut(rest, "kB")
	n, err := strconv.ParseUint(strings.TrimSpace(number), 10, 64)
	return n << 10, err == nil
}

func statsInfo(s *session, w *infoWriter, _ bool) {
	d := s.server
	w.field("total_commands_processed", d.commands.Load())
	w.field("rejected_connections", d.Rejected())
	w.field("evicted_keys", d.o.Cache().Evicted)
	w.field("evicted_clients", d.o.Memory.Metrics().Evicted)
	if s.mayList(0) { // the counters show whether the keys of other users exist
		w.field("keyspace_hits", d.hits.Load())
		w.field("keyspace_misses", d.misses.Load())
	}
}

// mayList reports whether the caller has the right that DBSIZE needs in a database.
func (s *session) mayList(db frontend.Database) bool {
	return s.caller.AllowListing(db.StoredKey(nil)) == nil
}

func keyspaceInfo(s *session, w *infoWriter, isNamed bool) {
	var allowed []frontend.Database
	for db := range frontend.Database(frontend.Databases) {
		if s.mayList(db) {
			allowed = append(allowed, db)
		}
	}

	if len(allowed) == 0 {
		return
	}

	count := s.server.keyCounter.get(s.server.Context, isNamed)
	if count == nil {
		return
	}

	for _, db := range allowed {
		if n := count.databases[db]; n.keys > 0 {
			fmt.Fprintf(w, "db%d:keys=%d,expires=%d,avg_ttl=%.0f\r\n", db, n.keys, n.expiring,
				n.totalTTL/float64(max(n.expiring, 1)))
		}
	}

	// Clients expect only databases in the section Keyspace.
	w.WriteString("\r\n# Kvd\r\n")
	w.field("kvd_keyspace_age_seconds", int64(time.Since(count.started)/time.Second))
}
