package daemon

import (
	"maps"

	"kvd/replication/access"
)

// auth emits the metrics of authentication. Anonymous callers read them, so they name no user.
func (e emitter) auth(g *access.Guard) {
	policy := g.Policy()
	enabled := 0.0
	if policy.Enabled() {
		enabled = 1
	}
	e.gauge("kvd_auth_enabled", "1 if requests need a user, otherwise 0.", enabled)
	e.gauge("kvd_auth_users", "Users that this node knows.", float64(policy.Len()))
	e.gauge("kvd_auth_policy_version", "Number of changes to users that this node has applied. "+
		"All members of a cluster reach the same value.", float64(policy.Version()))
	e.byProtocol("kvd_auth_login_failures_total",
		"Rejected tokens, passwords and client certificates, by protocol.", g.FailedLogins())
	e.byProtocol("kvd_auth_denied_requests_total", "Requests refused because the caller was not "+
		"authenticated or lacked a right, by protocol.", g.Denied())
}

// byProtocol emits a counter for every protocol. It includes zeros, because Prometheus does not
// count the first sample of a series as an increase.
func (e emitter) byProtocol(name, help string, counts map[string]uint64) {
	all := map[string]uint64{"native": 0, "http": 0, "redis": 0, "memcached": 0, adminProtocol: 0}
	maps.Copy(all, counts)
	for protocol, n := range all {
		e.counter(name, help, n, "protocol", protocol)
	}
}
