package main

import (
	"errors"
	"os"
	"slices"
	"strconv"
	"strings"

	"kvd/bench"
)

const walSyncs = "kvd_engine_wal_syncs_total"

// counters are the cumulative counts of a cluster.
type counters struct {
	syncs  float64 // of the WAL
	hedges float64 // writes sent to fallback replicas
}

// readCounters returns zeros for a store that is not a cluster.
func readCounters(s store) (n counters, err error) {
	c, ok := s.(*cluster)
	if !ok || c.config.Basic {
		return n, nil
	}
	n.syncs, err = c.metric(walSyncs, c.nodes...)
	if err != nil {
		return n, err
	}
	n.hedges, err = c.metric("kvd_sloppy_writes_total", c.nodes...)
	return n, err
}

// udpSends returns the number of UDP send calls in the whole network namespace.
func udpSends() (float64, error) {
	snmp, err := os.ReadFile("/proc/net/snmp")
	if err != nil {
		return 0, err
	}
	return parseUDPSends(string(snmp))
}

// parseUDPSends returns OutDatagrams. Each protocol has a line of names and a line of values.
func parseUDPSends(snmp string) (float64, error) {
	column := -1
	for line := range strings.Lines(snmp) {
		if !strings.HasPrefix(line, "Udp: ") {
			continue
		}
		fields := strings.Fields(line)
		if column >= 0 && column < len(fields) {
			return strconv.ParseFloat(fields[column], 64)
		}
		column = slices.Index(fields, "OutDatagrams")
	}
	return 0, errors.New("/proc/net/snmp has no OutDatagrams counter for UDP")
}

// quorumWrites counts the writes of r except conditional ones, which use no fallback replicas.
func quorumWrites(r *bench.Result) (n float64) {
	for _, kind := range []bench.Kind{bench.Update, bench.Insert, bench.ReadModifyWrite} {
		if o := r.Operation(kind); o != nil {
			n += float64(o.Ops + o.Errors)
		}
	}
	return n
}
