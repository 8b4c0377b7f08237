package mirror

import (
	"errors"
	"fmt"
	"net"
	"net/http"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	"golang.org/x/net/netutil"
)

const (
	maxMetricsConnections = 32
	metricsTimeout        = 10 * time.Second
)

// Metrics are the Prometheus metrics of one mirror process.
type Metrics struct {
	*prometheus.Registry

	lagsSince                       atomic.Int64 // Unix nanoseconds
	equal, written, deleted, failed prometheus.Counter
}

// NewMetrics returns the metrics of the mirror with the given name.
func NewMetrics(name string) *Metrics {
	m := &Metrics{Registry: prometheus.NewRegistry()}
	m.lagsSince.Store(time.Now().UnixNano())
	labels := prometheus.Labels{"mirror": name}
	lag := prometheus.NewGaugeFunc(prometheus.GaugeOpts{Name: "kvd_mirror_lag_seconds",
		ConstLabels: labels, Help: "Age of the time before which the target has all writes. " +
			"Until the first copy is complete, it is the time since the process started."},
		func() float64 { return time.Since(time.Unix(0, m.lagsSince.Load())).Seconds() })
	keys := prometheus.NewCounterVec(prometheus.CounterOpts{Name: "kvd_mirror_keys_total",
		ConstLabels: labels, Help: "Keys that the mirror has compared, by result: equal, " +
			"written, deleted or failed. A key that has failed is retried."}, []string{"result"})
	m.equal = keys.WithLabelValues("equal")
	m.written = keys.WithLabelValues("written")
	m.deleted = keys.WithLabelValues("deleted")
	m.failed = keys.WithLabelValues("failed")
	m.MustRegister(lag, keys, collectors.NewGoCollector(),
		collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}))
	return m
}

func (m *Metrics) setRecord(r *record) {
	if !r.CompleteAt.IsZero() {
		m.lagsSince.Store(r.CompleteAt.UnixNano())
	}
}

func (m *Metrics) count(t *task) {
	switch _, isPostponed := errors.AsType[postponed](t.err); {
	case isPostponed, t.err == errHeld: // it is counted when it has a result
	case t.err != nil:
		m.failed.Inc()
	case !t.differs:
		m.equal.Inc()
	case len(t.want) == 0:
		m.deleted.Inc()
	default:
		m.written.Inc()
	}
}

// serve serves /metrics at addr until the caller closes the server.
func (m *Metrics) serve(addr string) (*http.Server, error) {
	listener, err := net.Listen("tcp", addr)
	if err != nil {
		return nil, fmt.Errorf("serve the metrics: %w", err)
	}
	mux := http.NewServeMux()
	mux.Handle("GET /metrics", promhttp.HandlerFor(m, promhttp.HandlerOpts{}))
	server := &http.Server{Handler: mux, ReadTimeout: metricsTimeout, WriteTimeout: metricsTimeout}
	go func() { _ = server.Serve(netutil.LimitListener(listener, maxMetricsConnections)) }()
	return server, nil
}
