package status_test

import (
	"slices"
	"strings"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/status"
	"kvd/cmd/kvd/internal/status/statustest"
)

func TestExposureNotices(t *testing.T) {
	native := status.Listener{Flag: "listen", Encrypted: true, Admits: status.AnyClient}
	admin := status.Listener{Flag: status.AdminFlag, Admits: status.LocalClients}
	certificates := status.Listener{Flag: "listen", Network: true, Encrypted: true, Admits: status.AnyCertificate}
	token := status.Listener{Flag: "http", Admits: status.SharedSecret, SecretFlag: "http-token"}
	remoteToken, remoteAdmin := token, admin
	remoteToken.Network, remoteAdmin.Network = true, true
	const mixed, network, ignored, plain = "without any on", "other machines can reach", "ignores", "unencrypted"
	for name, x := range map[string]struct {
		listeners         []status.Listener
		disabled, enabled []string
	}{
		"defaults": {[]status.Listener{native, admin}, nil, nil},
		"a token": {[]status.Listener{native, token, admin},
			[]string{mixed + " --listen"}, []string{ignored}},
		"a remote token": {[]status.Listener{native, remoteToken},
			[]string{mixed, network, plain}, []string{ignored, plain}},
		"certificates":      {[]status.Listener{certificates, admin}, []string{network + " --listen"}, nil},
		"remote admin port": {[]status.Listener{native, remoteAdmin}, []string{"only probes"}, []string{plain}},
		"certificates and open Redis": {[]status.Listener{certificates, {Flag: "redis", Admits: status.AnyClient}},
			[]string{mixed + " --redis", network}, nil},
	} {
		for isEnabled, want := range map[bool][]string{false: x.disabled, true: x.enabled} {
			got := (&status.Exposure{AuthEnabled: isEnabled, Listeners: x.listeners}).Notices()
			says := func(n status.Notice, text string) bool { return strings.Contains(n.What, text) }
			if !slices.EqualFunc(got, want, says) {
				t.Errorf("%s, enabled=%v: got %q, want %q", name, isEnabled, got, want)
			}
		}
	}
}

// A standalone node does not start if a front end on the network has neither a secret nor --secure.
func TestNoticeDoesNotAdviseRemovingRequiredSecret(t *testing.T) {
	for isEncrypted, want := range map[bool]string{false: "with --secure", true: "remove the shared secrets"} {
		e := status.Exposure{AuthEnabled: true, Listeners: []status.Listener{{Flag: "http", Network: true,
			Encrypted: isEncrypted, Admits: status.SharedSecret, SecretFlag: "http-token"}}}
		if got := e.Notices()[0].Do; !strings.Contains(got, want) {
			t.Errorf("encrypted=%v: got %q, want %q", isEncrypted, got, want)
		}
	}
}

func TestNodeWithoutItsUsersIsNotHealthy(t *testing.T) {
	s := status.Node{Exposure: &status.Exposure{AuthEnabled: true, LacksUsers: true}}
	s.Engine.State = "healthy"
	isReady := !slices.ContainsFunc(s.Readiness(), func(c status.Check) bool { return !c.OK })
	if h := s.Report(time.Now()); h.Health != status.Critical || isReady {
		t.Errorf("ready: %v, %+v", isReady, h)
	}
}

// Scripts depend on the exit code of kvd health, so a notice must not change the health.
func TestNoticesDoNotAffectHealth(t *testing.T) {
	exposure := &status.Exposure{Listeners: []status.Listener{{Flag: "listen", Network: true}}}
	v := statustest.ReportingCluster()
	v.Nodes["n1"].Exposure, v.Nodes["n3"].Exposure = exposure, exposure
	h := v.Report()
	if h.Health != status.Healthy || len(h.Notices) != 1 || !slices.Equal(h.Notices[0].Nodes, []string{"n1", "n3"}) {
		t.Errorf("cluster: %+v", h)
	}
	s := status.Node{Exposure: exposure}
	s.Engine.State = "healthy"
	if h := s.Report(time.Now()); h.Health != status.Healthy || !h.Verified || len(h.Notices) != 1 {
		t.Errorf("standalone node: %+v", h)
	}
}
