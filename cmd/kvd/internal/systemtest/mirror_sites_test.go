package systemtest

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/demo"
	"kvd/replication/client"
	"kvd/replication/connect"
)

// siteLatency is the round-trip time between the two sites.
const siteLatency = 80 * time.Millisecond

// mirrorSites are two clusters with a mirror for each of some buckets. A mirror and its user have
// the name of the bucket. The mirrors run at the target's site.
type mirrorSites struct {
	t              *testing.T
	source, target *chaosCluster
	// from and to are the clients of the test. The link between the sites does not affect them.
	from, to *client.ClusterClient

	tokenDir    string
	sharesUsers bool // the source has authentication too, with the same tokens
}

// newMirrorSites starts both clusters. Nodes reach each other directly. With hasLink, the clients
// of the source use its proxies, which then are the link between the sites.
func newMirrorSites(t *testing.T, seed uint64, hasLink bool, buckets ...string) *mirrorSites {
	s := &mirrorSites{t: t, source: emptyChaosCluster(t, seed), target: emptyChaosCluster(t, seed+1)}
	s.tokenDir = s.target.Dir
	for _, c := range []*chaosCluster{s.source, s.target} {
		var list []string
		for i := range 3 {
			x := c.add(fmt.Sprint("n", i+1))
			list = append(list, x.ID+"="+x.Addr)
		}
		for _, x := range c.nodes {
			x.clusterFlags = []string{"--cluster", strings.Join(list, ","), "--buckets", "atomic=linearizable",
				"--redis", "127.0.0.1:0"}
			if hasLink && c == s.source {
				x.clusterFlags = append(x.clusterFlags, "--advertise-clients", x.proxy.Addr())
				x.proxy.ClientDelay.Store(int64(siteLatency / 2))
			}
		}
		c.bootstrap()
	}
	s.admin(s.target, "user", "add", "root", "--admin", "--token-out", s.tokenFile("root"))
	for _, bucket := range buckets {
		s.admin(s.source, "bucket", "feed", bucket)
		s.admin(s.target, "bucket", "feed", bucket)
		s.admin(s.target, "user", "add", bucket, "--read-write", bucket+"/", "--read-write", "kvd-mirror/",
			"--token-out", s.tokenFile(bucket))
	}
	s.admin(s.target, "auth", "enable")
	s.connect()
	return s
}

// connect creates the clients of the test.
func (s *mirrorSites) connect() {
	from := s.source.client(0)
	s.t.Cleanup(func() { _ = from.Close() })
	s.from, s.to = from, s.dial(s.target)
}

func (s *mirrorSites) dial(c *chaosCluster) *client.ClusterClient { return s.dialAs(c, "root") }

func (s *mirrorSites) dialAs(c *chaosCluster, user string) *client.ClusterClient {
	k, err := connect.Dial(s.t.Context(), s.urlOf(c, user))
	if err != nil {
		s.t.Fatal(err)
	}
	s.t.Cleanup(func() { _ = k.Close() })
	return k
}

func (s *mirrorSites) tokenFile(user string) string {
	return filepath.Join(s.tokenDir, user+".token")
}

func (c *chaosCluster) addresses(of func(*chaosNode) string) string {
	var addrs []string
	for _, n := range c.nodes {
		addrs = append(addrs, of(n))
	}
	return strings.Join(addrs, ",")
}

func listenAddr(n *chaosNode) string { return n.Addr }

func (s *mirrorSites) hasUsers(c *chaosCluster) bool { return c == s.target || s.sharesUsers }

func (s *mirrorSites) urlOf(c *chaosCluster, user string) string {
	url := c.addresses(func(n *chaosNode) string {
		if n.proxy.ClientDelay.Load() > 0 {
			return n.proxy.Addr()
		}
		return n.Addr
	}) + "?tls=" + c.TLS()
	if s.hasUsers(c) {
		url += "&token-file=" + s.tokenFile(user)
	}
	return url
}

// admin repeats an administrative command until it succeeds.
func (s *mirrorSites) admin(c *chaosCluster, args ...string) {
	s.t.Helper()
	if _, err := os.Stat(s.tokenFile("root")); err == nil && s.hasUsers(c) {
		args = append(args, "--token-file", s.tokenFile("root"))
	}
	c.retry(func() error { return c.Run(c.addresses(listenAddr), args...) })
}

// mirrorStatus is the output of status, wait and promote.
type mirrorStatus struct {
	State        string
	CompleteAt   time.Time `json:"complete_at"`
	Lag          float64   `json:"lag_seconds"`
	Inconsistent []string  `json:"inconsistent_tags"`
	HasMore      bool      `json:"more_inconsistent"`
}

// control runs kvd mirror status, wait or promote.
func (s *mirrorSites) control(args ...string) (status mirrorStatus, err error) {
	ctx, cancel := context.WithTimeout(s.t.Context(), 2*time.Minute) // detects a hang
	defer cancel()
	args = append([]string{"mirror"}, append(args, "-o", "json", "--to", s.urlOf(s.target, "root"))...)
	cmd := exec.CommandContext(ctx, "kvd", args...)
	cmd.Env = demo.WithoutSettings(os.Environ())
	var stderr strings.Builder
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		return status, fmt.Errorf("kvd %s: %w: %s", strings.Join(args[:3], " "), err, &stderr)
	}
	return status, json.Unmarshal(out, &status)
}

func (s *mirrorSites) mustControl(args ...string) (status mirrorStatus) {
	s.t.Helper()
	s.target.retry(func() (err error) {
		status, err = s.control(args...)
		return err
	})
	return status
}

// mirrorProcess is a running kvd mirror run.
type mirrorProcess struct {
	*exec.Cmd
	log   string
	ended chan struct{}
}

func (s *mirrorSites) run(bucket string, flags ...string) *mirrorProcess {
	s.t.Helper()
	log, err := os.CreateTemp(s.target.Dir, "mirror")
	if err != nil {
		s.t.Fatal(err)
	}
	defer log.Close()
	p := &mirrorProcess{log: log.Name(), ended: make(chan struct{}), Cmd: exec.Command("kvd", append([]string{
		"mirror", "run", bucket, "--prefix", bucket + "/", "--from", s.urlOf(s.source, bucket),
		"--to", s.urlOf(s.target, bucket)}, flags...)...)}
	p.Env, p.Stdout, p.Stderr = demo.WithoutSettings(os.Environ()), log, log
	if err := p.Start(); err != nil {
		s.t.Fatal(err)
	}
	go func() { _ = p.Wait(); close(p.ended) }()
	s.t.Cleanup(func() {
		p.kill()
		for _, bad := range []string{"kvd_", "panic: ", "DATA RACE"} {
			if strings.Contains(p.output(), bad) {
				s.t.Errorf("the output of a mirror contains %q", bad)
			}
		}
		if s.t.Failed() {
			s.t.Logf("the output of a mirror of %s is:\n%s", bucket, p.output())
		}
	})
	return p
}

func (p *mirrorProcess) output() string {
	out, _ := os.ReadFile(p.log)
	return string(out)
}

func (p *mirrorProcess) signal(signal syscall.Signal) { _ = p.Process.Signal(signal) }

func (p *mirrorProcess) kill() {
	p.signal(syscall.SIGKILL)
	<-p.ended
}

func (p *mirrorProcess) wantExit(t *testing.T, code int, text string) {
	t.Helper()
	select {
	case <-p.ended:
	case <-time.After(2 * time.Minute):
		t.Fatal("the mirror does not end")
	}
	if p.ProcessState.ExitCode() != code || !strings.Contains(p.output(), text) {
		t.Fatalf("the mirror has ended with %v, want the code %d and %q", p.ProcessState, code, text)
	}
}
