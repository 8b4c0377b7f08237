package daemon

import (
	"log/slog"
	"slices"
	"strings"

	"kvd/cmd/kvd/internal/status"
	"kvd/netquic"
)

// describeExposure returns the part of the exposure that is fixed while n is open. The exposure
// lists the node's ports and how each is protected; "kvd health" and "kvd auth" report on it.
func (d *nodeDaemon) describeExposure(n *servedNode) status.Exposure {
	s := d.s
	native := status.Listener{Flag: "listen", Addr: n.addr, Network: !netquic.IsLoopback(n.addr),
		Encrypted: true, Admits: status.AnyClient}
	if s.requiresClientCert() {
		native.Admits = status.AnyCertificate
	}

	all := []status.Listener{native}
	addFrontEnd := func(flag, addr, secretFlag, secret string) {
		if addr == "off" {
			return
		}

		l := status.Listener{Flag: flag, Addr: addr, Network: !netquic.IsLoopback(addr)}
		l.Encrypted = s.encrypts(addr) && (flag != s.memcached.name || !s.memcached.isPlaintext)
		switch {
		case secret != "":
			l.Admits = status.SharedSecret
			l.SecretFlag = secretFlag
		case l.Network && !l.Encrypted: // no client can present a certificate
			l.Admits = status.OnlyOperator
		case l.Network:
			l.Admits = status.AnyCertificate
		default:
			l.Admits = status.AnyClient
		}
		all = append(all, l)
	}

	if _, addr, ok := strings.Cut(n.httpURL(), "://"); ok {
		addFrontEnd("http", addr, "http-token", s.http.token)
	}

	addFrontEnd("redis", addrOf(n.redis), "redis-password", s.redis.password)
	addFrontEnd("memcached", addrOf(n.memcached), "memcached-password", s.memcached.password)
	if addr := d.admin.addr(); addr != "off" {
		l := status.Listener{Flag: status.AdminFlag, Addr: addr, Network: !netquic.IsLoopback(addr),
			Admits: status.LocalClients}
		l.Encrypted = l.Network && n.adminTLS() != nil
		if s.anyAdmin {
			l.Admits = status.AnyClient
		}
		all = append(all, l)
	}

	// A secure node serves only users. Until authentication is enabled, it therefore admits only
	// the operator, who has the node's own credentials.
	if s.Secure {
		for i := range all {
			all[i].Admits = status.OnlyOperator
		}
	}
	return status.Exposure{Listeners: all,
		ExposesCredentials: s.backupAllow.ExposesCredentials()}
}

// exposure describes how the ports of the open node are protected at present.
func (m *monitor) exposure() *status.Exposure {
	n := m.node.Load()
	if n == nil {
		return nil
	}
	e := n.exposure
	e.AuthEnabled = n.guard.Enabled()
	e.LacksUsers = n.guard.Stale()
	return &e
}

// logNotices logs each notice, which is a warning about a weakly protected port, unless it applied
// at the previous call too. The notices change when authentication is enabled or disabled, and when
// the node is converted to a cluster member.
func (m *monitor) logNotices(log *slog.Logger) {
	notices := m.exposure().Notices()
	before := m.notices.Swap(&notices)
	for _, n := range notices {
		isSame := func(o status.Notice) bool { return o.What == n.What }
		if before == nil || !slices.ContainsFunc(*before, isSame) {
			log.Warn(n.What, "to_change_it", n.Do)
		}
	}
}
