package daemon

import (
	"strconv"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"kvd/cmd/kvd/internal/status"
	"kvd/lsm"
	"kvd/netquic"
	"kvd/replication/node"
	"kvd/replication/stats"
)

// Describe sends no descriptors, because the set of metrics is built at each scrape.
func (m *monitor) Describe(chan<- *prometheus.Desc) {}

// Collect converts the status of the node to Prometheus metrics. Dashboards depend on the metric
// names, so a test pins them.
func (m *monitor) Collect(out chan<- prometheus.Metric) {
	n := m.node.Load()
	e := emitter{out}
	s := n.status()
	if s.Local.Phase == status.Opening {
		return
	}

	e.requests(s.Local.Requests)
	e.engine(&s)
	e.transport(s.Transport)
	e.backups(s.Backup)
	e.auth(n.guard)
	e.resources(&s)
	if s.Cluster == nil {
		e.counter(expiredTotal, expiredHelp, s.Local.Requests.Expired)
		return
	}

	e.cluster(*s.Cluster, s.Local.Counts)
	e.health(s.Health)
	e.peers(s.Local.Peers)
}

const (
	expiredTotal = "kvd_values_expired_total"
	expiredHelp  = "Expired values that were purged from storage."
)

// emitter sends the samples of one scrape. Each group of metrics has a method.
type emitter struct{ out chan<- prometheus.Metric }

// descriptors caches the *prometheus.Desc of each metric by name. Creating them would be a large
// part of the cost of a scrape.
var descriptors sync.Map

// emit sends one sample. labels alternates names and values. All samples of a metric must have the
// same help and label names.
func (e emitter) emit(kind prometheus.ValueType, name, help string, v float64, labels ...string) {
	var names, values []string
	for i := 0; i < len(labels); i += 2 {
		names = append(names, labels[i])
		values = append(values, labels[i+1])
	}
	d, ok := descriptors.Load(name)
	if !ok {
		d, _ = descriptors.LoadOrStore(name, prometheus.NewDesc(name, help, names, nil))
	}
	e.out <- prometheus.MustNewConstMetric(d.(*prometheus.Desc), kind, v, values...)
}

func (e emitter) gauge(name, help string, v float64, labels ...string) {
	e.emit(prometheus.GaugeValue, name, help, v, labels...)
}

func (e emitter) counter(name, help string, v uint64, labels ...string) {
	e.emit(prometheus.CounterValue, name, help, float64(v), labels...)
}

func (e emitter) requests(m node.Metrics) {
	for _, op := range m.Ops {
		name := op.Kind.String()
		const total, help = "kvd_requests_total", "Completed requests, by operation and result."
		e.counter(total, help, op.OK, "op", name, "result", "ok")
		e.counter(total, help, op.Failed, "op", name, "result", "error")
		e.durations(name, &op.Duration)
	}
	e.counter("kvd_requests_malformed_total", "Requests that could not be decoded.", m.Malformed)
	e.counter("kvd_requests_refused_total", "Requests refused because the node was shutting down.",
		m.Refused)
}

// durations emits the latency histogram of one operation. Prometheus buckets are cumulative, and
// the last bucket of h, which has no upper bound, is implied by the total count.
func (e emitter) durations(op string, h *stats.DurationHistogram) {
	buckets := map[float64]uint64{}
	below := uint64(0)
	for i := range stats.DurationBuckets - 1 {
		below += h.Buckets[i]
		buckets[stats.BucketBound(i).Seconds()] = below
	}
	d := prometheus.NewDesc("kvd_request_duration_seconds", "Time to serve a request, by "+
		"operation. For a write, this includes the wait for the requested durability.",
		[]string{"op"}, nil)
	e.out <- prometheus.MustNewConstHistogram(d, h.Count(), h.Sum.Seconds(), buckets, op)
}

func (e emitter) engine(s *status.Node) {
	m := s.Engine
	for level, l := range m.Levels {
		label := strconv.Itoa(level)
		e.gauge("kvd_engine_level_tables", "SSTables in each level of the LSM tree.",
			float64(l.Tables), "level", label)
		e.gauge("kvd_engine_level_bytes", "Total size of the SSTables in each level.",
			float64(l.Bytes), "level", label)
		e.gauge("kvd_engine_level_entries",
			"Entries in the SSTables of each level, including tombstones and old versions.",
			float64(l.Entries), "level", label)
	}

	e.gauge("kvd_engine_value_files", "Value files, which hold separated values.",
		float64(m.ValueFiles.Tables))
	e.gauge("kvd_engine_value_file_bytes", "Total size of the value files, including garbage.",
		float64(m.ValueFiles.Bytes))
	e.gauge("kvd_engine_local_bytes", "Size of all SSTables on the local disk. Excludes data in "+
		"an object store and data that a restore has not downloaded yet.",
		float64(s.LocalBytes()))

	healthy := 0.0
	if s.EngineState() == status.Writable {
		healthy = 1
	}

	e.gauge("kvd_engine_healthy", "1 if the storage engine accepts writes, otherwise 0.", healthy)
	e.gauge("kvd_engine_memtable_bytes", "Size of the active memtable.", float64(m.MemtableBytes))
	e.gauge("kvd_engine_memtables_frozen", "Immutable memtables waiting to be flushed.",
		float64(m.MemtablesFrozen))
	e.gauge("kvd_engine_snapshots", "Open snapshots of the storage engine.", float64(m.Snapshots))
	e.gauge("kvd_engine_compactions_running", "Compactions in progress.",
		float64(m.CompactionsRunning))
	e.gauge("kvd_engine_compaction_debt_bytes", "Estimated bytes of pending compaction work.",
		float64(m.CompactionDebtBytes))
	e.gauge("kvd_engine_garbage_bytes",
		"Estimated space used by tombstones, deleted data and old versions.",
		float64(m.GarbageBytes))
	e.gauge("kvd_engine_write_amplification_ratio",
		"Bytes written by flushes and compactions, divided by the bytes written by flushes.",
		m.WriteAmplification())
	e.counter("kvd_engine_flushed_bytes_total", "Bytes written to SSTables by memtable flushes.",
		m.FlushedBytes)
	e.counter("kvd_engine_compactions_total", "Completed compactions.", m.Compactions)
	e.counter("kvd_engine_compaction_moves_total",
		"SSTables moved to a lower level without being rewritten.", m.CompactionMoves)
	e.counter("kvd_engine_compaction_read_bytes_total", "Bytes read by compactions.",
		m.CompactedReadBytes)
	e.counter("kvd_engine_compaction_written_bytes_total", "Bytes written by compactions.",
		m.CompactedWrittenBytes)
	e.counter("kvd_engine_write_stalls_total",
		"Write stalls, in which a commit waited for a memtable to be flushed or freed.", m.Stalls)
	e.seconds("kvd_engine_write_stall_seconds_total", "Time spent in write stalls.", m.StallTime)
	e.seconds("kvd_engine_write_pace_seconds_total",
		"Delay added by write throttling, summed over all writers.", m.PaceTime)
	e.counter("kvd_engine_corruptions_total",
		"Corruptions found by reads and compactions. Increases by 1 when a read first finds "+
			"corruption in an SSTable, and by 1 for each compaction that finds corruption.",
		m.Corruptions)
	e.gauge("kvd_engine_damaged_tables", "Corrupt SSTables, which are excluded from compaction.",
		float64(m.Damaged))

	if m.Tier != (lsm.TierMetrics{}) {
		e.tier(m.Tier)
	}

	e.gauge("kvd_restore_left_bytes",
		"Bytes that a restore has not downloaded from the backup yet.", float64(m.Restore.Bytes))
	e.scrub(m.Scrub)
	e.log(m)
}

func (e emitter) backups(b *status.Backup) {
	const total, help = "kvd_backups_total", "Backups attempted by this node, by result."
	e.counter(total, help, b.Made, "result", "ok")
	e.counter(total, help, b.Failed, "result", "error")
	if b.Every > 0 {
		e.gauge("kvd_backup_every_seconds",
			"Interval between scheduled backups. Absent if there is no schedule.",
			b.Every.Seconds())
	}
	if b.Last != nil {
		e.gauge("kvd_backup_age_seconds", "Age of the last backup that includes all members. "+
			"Absent if the node knows of no complete backup.", time.Since(*b.Last).Seconds())
	}
	e.gauge("kvd_backup_missing_nodes", "Members that are missing from the latest backup.",
		float64(len(b.Missing)))
}

func (e emitter) tier(m lsm.TierMetrics) {
	e.gauge("kvd_tier_tables", "Remote SSTables, whose data is in the object store.",
		float64(m.Tables))
	e.gauge("kvd_tier_bytes", "Size of the SSTable data that is in the object store.",
		float64(m.Bytes))
	e.gauge("kvd_tier_local_bytes",
		"Local disk space used by the filters and indexes of remote SSTables.",
		float64(m.LocalBytes))
	e.gauge("kvd_tier_waiting_objects",
		"Obsolete objects in the object store that are waiting to be deleted.", float64(m.Waiting))
	e.counter("kvd_tier_moved_out_total", "SSTables moved to the object store.", m.MovedOut)
	e.counter("kvd_tier_moved_back_total",
		"Remote SSTables moved back to the local disk because they were read often.", m.MovedBack)
	e.counter("kvd_tier_deleted_objects_total", "Objects deleted from the object store.", m.Deleted)
	e.counter("kvd_tier_requests_total", "Requests to the object store.", m.Requests)
	e.counter("kvd_tier_request_errors_total", "Failed requests to the object store.", m.Errors)
	e.counter("kvd_tier_fetched_bytes_total", "Bytes read from the object store.", m.FetchedBytes)
}

func (e emitter) scrub(m lsm.ScrubMetrics) {
	e.counter("kvd_engine_scrub_passes_total", "Completed scrub passes over all files.", m.Passes)
	e.counter("kvd_engine_scrub_bytes_total", "Bytes read by the scrub.", m.Bytes)
	e.counter("kvd_engine_scrub_damages_total",
		"Corruptions found by the scrub. An unrepaired corruption is counted again in every pass.",
		m.Damages)
	e.counter("kvd_engine_scrub_healed_total", "Corruptions repaired by the scrub.", m.Healed)
	e.gauge("kvd_engine_scrub_left_bytes", "Bytes left to read in the current scrub pass.",
		float64(m.BytesLeft))
	e.gauge("kvd_engine_scrub_last_pass_seconds", "Duration of the last completed scrub pass.",
		m.LastPass.Seconds())
}

// log emits the metrics of the write-ahead log and of the block cache.
func (e emitter) log(m lsm.Metrics) {
	e.counter("kvd_engine_wal_records_total", "Records appended to the write-ahead log.",
		m.Log.Records)
	e.counter("kvd_engine_wal_frames_total", "Frames written to the write-ahead log. A frame "+
		"holds the records of one group commit.", m.Log.Frames)
	e.counter("kvd_engine_wal_bytes_total", "Bytes written to the write-ahead log.", m.Log.Bytes)
	e.counter("kvd_engine_wal_syncs_total", "Syncs of the write-ahead log to disk.", m.Log.Syncs)
	e.counter("kvd_engine_cache_hits_total", "Block cache hits.", m.Cache.Hits)
	e.counter("kvd_engine_cache_misses_total", "Block cache misses.", m.Cache.Misses)
	e.counter("kvd_engine_cache_evictions_total", "Blocks evicted from the block cache.",
		m.Cache.Evictions)
	e.gauge("kvd_engine_cache_bytes", "Size of the blocks in the block cache.",
		float64(m.Cache.UsedBytes))
	e.gauge("kvd_engine_cache_budget_bytes", "Capacity of the block cache.",
		float64(m.Cache.BudgetBytes))
	e.gauge("kvd_engine_pinned_bytes", "Memory used by the filters and indexes of open SSTables.",
		float64(m.Cache.PinnedBytes))
}

// seconds emits a counter whose value is a duration.
func (e emitter) seconds(name, help string, d time.Duration) {
	e.emit(prometheus.CounterValue, name, help, d.Seconds())
}

func (e emitter) certificate(end time.Time) {
	e.gauge("kvd_certificate_left_seconds",
		"Time until this node's certificate expires. Absent if the certificate does not expire.",
		time.Until(end).Seconds())
}

func (e emitter) transport(m netquic.Metrics) {
	e.gauge("kvd_quic_connections",
		"Open QUIC connections, including those that are still in the handshake.",
		float64(m.Connections))
	e.gauge("kvd_quic_handshakes", "QUIC handshakes in progress.", float64(m.Handshakes))
	e.gauge("kvd_quic_calls_in_flight", "Requests over QUIC that are being executed.",
		float64(m.InFlight))
	e.counter("kvd_quic_connections_accepted_total",
		"QUIC connections that completed the handshake.", m.Accepted)
	e.counter("kvd_quic_connections_refused_total",
		"QUIC connections refused because of the connection limit.", m.Refused)
	e.counter("kvd_quic_handshake_failures_total", "Failed QUIC handshakes, by reason.",
		m.HandshakesFailed-min(m.WrongProtocol, m.HandshakesFailed), "reason", "other")
	e.counter("kvd_quic_handshake_failures_total", "Failed QUIC handshakes, by reason.",
		m.WrongProtocol, "reason", "protocol")

	for reason, n := range m.CertsRefused {
		e.counter("kvd_quic_certificates_refused_total",
			"Certificates of clients and peers that this node rejected, by reason.",
			n, "reason", reason)
	}

	if !m.CertExpires.IsZero() {
		e.certificate(m.CertExpires)
	}

	e.counter("kvd_quic_calls_total", "Requests served over QUIC.", m.Calls)
	e.counter("kvd_quic_calls_inline_total",
		"Requests over QUIC that were executed directly on the goroutine that read them.", m.Inline)
	const refused = "kvd_quic_calls_refused_total"
	const help = "Requests over QUIC that were refused before execution, by reason."
	e.counter(refused, help, m.Overloaded, "reason", "overloaded")
	e.counter(refused, help, m.Drained, "reason", "draining")
	e.counter(refused, help, m.Expired, "reason", "expired")
	e.counter("kvd_quic_received_bytes_total", "Bytes received from clients over QUIC.", m.BytesIn)
	e.counter("kvd_quic_sent_bytes_total", "Bytes sent to clients over QUIC.", m.BytesOut)
	for reason, n := range m.Closed {
		e.counter("kvd_quic_connections_closed_total", "Closed QUIC connections, by reason.",
			n, "reason", reason)
	}
}
