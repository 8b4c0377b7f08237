// Package chartcheck runs real nodes from the rendered Helm chart, without Kubernetes. It emulates
// the parts of the API server, the StatefulSet controller, the kubelet and the cluster DNS that the
// chart depends on. It needs root, helm, ip and unshare, and takes under three minutes:
//
//	go test ./cmd/kvd/package/chartcheck -v -chart
package chartcheck

import (
	"crypto/tls"
	"crypto/x509"
	"flag"
	"fmt"
	"maps"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"kvd/replication/connect"
)

var (
	isEnabled = flag.Bool("chart", false, "run nodes from the Helm chart; needs root, helm, ip and unshare")
	sandbox   = flag.String("sandbox", "", "internal: the work directory of the process in the sandbox")
)

const serviceDomain = "." + namespace + ".svc.cluster.local"

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func run(t *testing.T, name string, args ...string) {
	t.Helper()
	cmd := exec.Command(name, args...)
	cmd.Stdout, cmd.Stderr, cmd.SysProcAttr = os.Stdout, os.Stderr, &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	must(t, cmd.Run())
}

// TestChart runs itself again in new network, mount and PID namespaces. The kernel removes all that
// the check has created when that process ends.
func TestChart(t *testing.T) {
	if *sandbox != "" {
		runScenarios(t, *sandbox)
		return
	}
	if !*isEnabled {
		t.Skip("enable with -chart; needs root, helm, ip and unshare")
	}
	if os.Geteuid() != 0 {
		t.Fatal("this check needs root to create namespaces")
	}
	dir := t.TempDir()
	run(t, "helm", "lint", "--strict", "../chart")
	run(t, "go", "build", "-o", filepath.Join(dir, "kvd"), "kvd/cmd/kvd")
	run(t, "unshare", "--net", "--mount", "--pid", "--fork", "--mount-proc", "--kill-child", os.Args[0],
		"-test.v", "-test.timeout=8m", "-sandbox", dir)
}

// cluster plays Helm, the StatefulSet controller and the cluster DNS.
type cluster struct {
	t    *testing.T
	api  *apiServer
	node *kubelet
	pods map[int]*pod // by ordinal
	all  []*pod       // including deleted ones
	load *load
}

func runScenarios(t *testing.T, dir string) {
	syscall.Umask(0o022)
	run(t, "ip", "link", "set", "lo", "up")
	c := &cluster{t: t, api: newAPIServer(t, dir), pods: map[int]*pod{}}
	c.node = newKubelet(t, c.api, dir, filepath.Join(dir, "kvd"))
	t.Cleanup(c.printLogsOfFailure)
	for _, s := range []struct {
		name string
		run  func()
	}{
		{"bootstrap three pods at once", c.install},
		{"enable users and start the load", c.connect},
		{"scale to five and back", c.scaleUpAndDown},
		{"scale up with an old volume", c.scaleUpAgain},
		{"change all addresses", c.changeAllAddresses},
		{"start pod 0 without its volume", c.loseFirstVolume},
		{"rolling update", func() { c.upgrade("replicas=3", "settings.cache=32MiB") }},
		{"rolling replacement of every disk", c.replaceAllDisks},
		{"verify all writes", func() { c.awaitHealth(); c.load.verify() }},
		{"back up and restore the whole cluster", c.backUpAndRestore},
		{"lose all initial members", c.loseInitialMembers},
	} {
		began := time.Now()
		s.run()
		c.checkPods()
		if c.load != nil {
			s.name += fmt.Sprintf(" (so far %d writes, %d failed requests)", len(c.load.keys()), c.load.failed.Load())
		}
		t.Logf("%4.1f s: %s", time.Since(began).Seconds(), s.name)
	}
}

func (c *cluster) install() {
	c.upgrade("replicas=3")
	c.awaitHealth()
	for i, p := range c.pods {
		if zone := fmt.Sprint("zone-", i); !regexp.MustCompile(p.name + `\s+\S+\s+` + zone).MatchString(
			c.kvd(0, "node", "ls")) {
			c.t.Errorf("%s is not in %s", p.name, zone)
		}
	}
	for path, want := range map[string]int{"/metrics": 200, "/debug/pprof/heap": 403, "/": 403} {
		if status, _ := c.pods[0].get("admin", path); status != want {
			c.t.Errorf("GET %s from another pod: status %d, want %d", path, status, want)
		}
	}
	if out := c.kvd(0, "config", "--check"); strings.Contains(out, "warning") {
		c.t.Errorf("the chart sets a variable that kvd does not know: %s", out)
	}
	c.kvd(0, "checkpoint", "/data/backups/allowed")
	if out, err := c.exec(0, "checkpoint", "/data/other"); err == nil || !strings.Contains(out, "backup-allow") {
		c.t.Errorf("a checkpoint outside backupAllow: %v: %s", err, out)
	}
}

// connect follows the chart's notes: an application needs only the CA certificate and a token.
func (c *cluster) connect() {
	token := regexp.MustCompile(`kvd_[\w-]{20,}`).FindString(
		c.kvd(0, "user", "add", "app", "--read-write", "app/", "--read-write", "atomic/"))
	c.kvd(0, "user", "add", "root", "--admin")
	c.kvd(0, "auth", "enable")
	dir, ca := c.t.TempDir(), []byte(c.api.get("ConfigMap", "kvd-ca").Data["ca.pem"])
	must(c.t, os.WriteFile(filepath.Join(dir, "ca.pem"), ca, 0o644))
	client, err := connect.Config{Addrs: []string{"kvd" + serviceDomain}, TLSDir: dir, Token: token}.Dial(c.t.Context())
	must(c.t, err)
	c.t.Cleanup(func() { client.Close() })
	c.load = startLoad(c.t, client)

	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(ca)
	https := http.Client{Transport: &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}}}
	for token, want := range map[string]int{token: 200, "": 401} {
		request, err := http.NewRequest(http.MethodGet, "https://kvd"+serviceDomain+":7480/v1/kv/app/2", nil)
		must(c.t, err)
		if token != "" {
			request.Header.Set("Authorization", "Bearer "+token)
		}
		response, err := https.Do(request)
		must(c.t, err)
		if response.Body.Close(); response.StatusCode != want {
			c.t.Errorf("HTTPS through the Service: %s, want %d", response.Status, want)
		}
	}
}

func (c *cluster) scaleUpAndDown() {
	before := maps.Clone(c.pods)
	c.upgrade("replicas=5")
	c.kvd(0, "node", "watch")
	c.wantMembers(5)
	c.upgrade("replicas=3")
	c.wantMembers(3)
	if !maps.Equal(before, c.pods) {
		c.t.Error("scaling has restarted pods")
	}
}

// scaleUpAgain starts a decommissioned pod with its old volume, and follows its advice.
func (c *cluster) scaleUpAgain() {
	c.apply("replicas=4")
	c.start(3)
	c.await(func() string {
		if !c.pods[3].hasLogged("delete the pod's PersistentVolumeClaim") {
			return "kvd-3 does not refuse its old volume"
		}
		return ""
	})
	c.wantMembers(3)
	c.delete(syscall.SIGKILL, 3)
	c.wipe(3)
	c.start(3)
	c.awaitReady(3)
	c.wantMembers(4)
	c.upgrade("replicas=3")
	c.wantMembers(3)
	c.wipe(3, 4)
}

func (c *cluster) changeAllAddresses() {
	c.delete(syscall.SIGKILL, 0, 1, 2)
	c.start(0, 1, 2)
	c.awaitReady(0, 1, 2)
	c.awaitWrites()
}

// loseFirstVolume starts pod 0 with an empty volume while no other pod runs.
func (c *cluster) loseFirstVolume() {
	c.awaitHealth()
	c.delete(syscall.SIGKILL, 0, 1, 2)
	c.wipe(0)
	c.start(0)
	c.wantWaiting(0)
	c.start(1, 2)
	c.awaitReady(0, 1, 2)
	c.awaitWrites()
}

// replaceAllDisks relies on the readiness probe alone, as a rolling update does.
func (c *cluster) replaceAllDisks() {
	for _, i := range []int{2, 1, 0} {
		c.delete(syscall.SIGTERM, i)
		c.wipe(i)
		c.start(i)
		c.awaitReady(i)
	}
	c.awaitWrites()
}

// backUpAndRestore follows the manual.
func (c *cluster) backUpAndRestore() {
	c.kvd(0, "put", "app/restored", "before")
	c.kvd(0, "backup", "/backups")
	c.kvd(0, "put", "app/restored", "after")
	c.delete(syscall.SIGKILL, 0, 1, 2)
	c.wipe(0, 1, 2)
	c.apply("replicas=3", "restore.url=/backups", "restore.at="+time.Now().UTC().Format(time.RFC3339))
	c.start(0, 1, 2)
	c.await(func() string {
		if out, err := c.exec(0, "node", "recover", "--yes"); err != nil {
			return out
		}
		return ""
	})
	c.awaitReady(0, 1, 2)
	c.upgrade("replicas=3", "settings.cache=32MiB")
	c.awaitHealth()
	if got := strings.TrimSpace(c.kvd(1, "get", "app/restored")); got != "before" {
		c.t.Errorf("the restored value is %q", got)
	}
}

// loseInitialMembers empties the three listed pods while pods 3 and 4 have data, but no IP address.
func (c *cluster) loseInitialMembers() {
	c.upgrade("replicas=5", "settings.cache=32MiB")
	c.kvd(0, "node", "watch")
	c.delete(syscall.SIGKILL, 0, 1, 2, 3, 4)
	c.wipe(0, 1, 2)
	c.start(0, 1, 2)
	c.wantWaiting(0)
	c.start(3, 4)
	c.await(func() string {
		out, err := c.exec(3, "node", "recover", "--yes")
		if err != nil {
			return out
		}
		return ""
	})
	c.awaitReady(0, 1, 2, 3, 4)
	c.wantMembers(5)
	if out := c.kvd(0, "user", "ls"); !strings.Contains(out, "app") {
		c.t.Errorf("pod 0 is not in the original cluster: %s", out)
	}
}

// wantWaiting checks that a pod is live, does not bootstrap, and says why.
func (c *cluster) wantWaiting(i int) {
	p := c.pods[i]
	c.await(func() string {
		if !p.hasLogged("waiting for the cluster") {
			return p.name + " does not log that it waits"
		}
		return p.notLive()
	})
	if p.notReady() == "" || p.hasLogged("bootstrapping") {
		c.t.Fatalf("%s has bootstrapped a second cluster", p.name)
	}
}

// apply renders the chart, runs its hooks and stores its objects.
func (c *cluster) apply(values ...string) {
	objects := c.api.render(append(values, "shutdownDelaySeconds=1", "backupClaim=shared")...)
	for _, o := range objects {
		if o.Metadata.Annotations["helm.sh/hook"] == "pre-upgrade" {
			job := c.node.createPod(o.Metadata.Name, o.Spec.Template.Spec, nil)
			if out, err := job.mainCommand().CombinedOutput(); err != nil {
				c.t.Fatalf("hook %s: %v: %s", job.name, err, out)
			}
		}
	}
	for _, o := range objects {
		old := c.api.get(o.Kind, o.Metadata.Name)
		if o.Kind == "Secret" && old != nil && !maps.Equal(old.Data, o.Data) {
			c.t.Fatal("the upgrade changes the CA")
		}
		c.api.apply(o)
	}
}

func (c *cluster) statefulSet() *object { return c.api.get("StatefulSet", "kvd") }

// upgrade applies the chart, and then scales and updates the pods as the StatefulSet controller does.
func (c *cluster) upgrade(values ...string) {
	c.apply(values...)
	set := c.statefulSet().Spec
	if set.PodManagementPolicy != "Parallel" {
		c.t.Fatal("the check emulates only the Parallel policy")
	}
	var added, removed []int
	for i := range max(set.Replicas, len(c.pods)) {
		if i >= set.Replicas {
			removed = append(removed, i)
		} else if c.pods[i] == nil {
			added = append(added, i)
		}
	}
	c.delete(syscall.SIGTERM, removed...)
	c.start(added...)
	c.awaitReady(added...)
	for i := set.Replicas - 1; i >= 0; i-- {
		if !reflect.DeepEqual(c.pods[i].spec, set.Template.Spec) {
			c.delete(syscall.SIGTERM, i)
			c.start(i)
			c.awaitReady(i)
		}
	}
}

// start creates pods. Their DNS records appear only after their processes have started.
func (c *cluster) start(ordinals ...int) {
	for _, i := range ordinals {
		c.pods[i] = c.node.createPod(fmt.Sprint("kvd-", i), c.statefulSet().Spec.Template.Spec,
			map[string]string{"topology.kubernetes.io/zone": fmt.Sprint("zone-", i%3)})
		c.all = append(c.all, c.pods[i])
		c.pods[i].start()
	}
	for _, i := range ordinals {
		c.await(func() string {
			if c.pods[i].failures.Load() > 0 {
				return "" // checkPods reports it
			}
			return c.pods[i].notLive()
		})
	}
	c.publish()
}

func (c *cluster) delete(signal syscall.Signal, ordinals ...int) {
	for _, i := range ordinals {
		c.checkPod(c.pods[i])
		c.pods[i].delete(signal)
		delete(c.pods, i)
	}
	c.publish()
}

func (c *cluster) wipe(ordinals ...int) {
	claim := c.statefulSet().Spec.VolumeClaimTemplates[0].Metadata.Name
	for _, i := range ordinals {
		dir := c.node.volume(fmt.Sprint(claim, "-kvd-", i))
		_, err := os.Stat(dir)
		must(c.t, err)
		must(c.t, os.RemoveAll(dir))
	}
}

// publish writes the records of both Services. The client Service has no virtual IP address here:
// its name resolves to the pods that are ready.
func (c *cluster) publish() {
	headless := c.api.get("Service", c.statefulSet().Spec.ServiceName)
	var records strings.Builder
	for _, i := range slices.Sorted(maps.Keys(c.pods)) {
		p, domain := c.pods[i], headless.Metadata.Name+serviceDomain
		isReady := p.notReady() == ""
		if isReady || headless.Spec.PublishNotReadyAddresses {
			fmt.Fprintf(&records, "%s %s.%s\n%[1]s %[3]s\n", p.ip, p.name, domain)
		}
		if isReady {
			fmt.Fprintf(&records, "%s kvd%s\n", p.ip, serviceDomain)
		}
	}
	c.node.setHosts(records.String())
}

// await polls until problem returns "".
func (c *cluster) await(problem func() string) {
	c.t.Helper()
	for end := time.Now().Add(90 * time.Second); ; time.Sleep(100 * time.Millisecond) {
		why := problem()
		if why == "" {
			return
		}
		if time.Now().After(end) {
			c.t.Fatalf("timeout: %s", why)
		}
	}
}

func (c *cluster) awaitReady(ordinals ...int) {
	c.t.Helper()
	for _, i := range ordinals {
		c.await(c.pods[i].notReady)
	}
	c.publish()
}

func (c *cluster) awaitHealth() {
	c.t.Helper()
	c.await(func() string {
		if out, err := c.exec(0, "health"); err != nil {
			return fmt.Sprintf("kvd health: %v: %s", err, out)
		}
		return ""
	})
}

// awaitWrites waits until the load's client writes again.
func (c *cluster) awaitWrites() {
	c.t.Helper()
	want := len(c.load.keys()) + 10
	c.await(func() string {
		if len(c.load.keys()) < want {
			return "the client cannot write"
		}
		return ""
	})
}

// exec is "kubectl exec kvd-i -- kvd args".
func (c *cluster) exec(i int, args ...string) (string, error) {
	out, err := c.pods[i].command(append([]string{"/usr/bin/kvd"}, args...)...).CombinedOutput()
	return string(out), err
}

func (c *cluster) kvd(i int, args ...string) string {
	c.t.Helper()
	out, err := c.exec(i, args...)
	if err != nil {
		c.t.Fatalf("kvd %s: %v: %s", strings.Join(args, " "), err, out)
	}
	return out
}

func (c *cluster) wantMembers(n int) {
	c.t.Helper()
	if out := c.kvd(0, "node", "ls"); len(regexp.MustCompile(`(?m)^kvd-\d+ +kvd-`).FindAllString(out, -1)) != n {
		c.t.Fatalf("want %d members:\n%s", n, out)
	}
}

// checkPod allows a container to fail only if its node was decommissioned.
func (c *cluster) checkPod(p *pod) {
	if p.failures.Load() > 0 && !p.hasLogged("is no longer a member of its cluster") {
		c.t.Fatalf("the container of %s has failed", p.name)
	}
}

func (c *cluster) checkPods() {
	for _, p := range c.pods {
		c.checkPod(p)
	}
}

func (c *cluster) printLogsOfFailure() {
	if !c.t.Failed() {
		return
	}
	for _, p := range c.all[max(0, len(c.all)-6):] {
		log, _ := os.ReadFile(p.logPath())
		lines := regexp.MustCompile(`(?m)^(\{|kvd\b.*: ).*`).FindAllString(string(log), -1)
		c.t.Logf("%s at %s:\n%s", p.name, p.ip, strings.Join(lines[max(0, len(lines)-15):], "\n"))
	}
}
