package server

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/netquic"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

func init() { callerWait = 0 }

// podSet runs the nodes n0 to n4 from one template, whose member list has the first few.
type podSet struct {
	t        *testing.T
	template Config
	addrs    []string
	dir      string
	listed   int
	held     int // the node that holds the feature level, or -1
}

// portsTried selects ports below the ephemeral range, which no client takes while a pod is stopped.
var portsTried atomic.Uint32

func newPodSet(t *testing.T, listed int) *podSet {
	p := &podSet{t: t, held: -1, dir: t.TempDir(), template: Config{TLSDir: t.TempDir(), DrainTimeout: -1}}
	_, err := netquic.CreateAuthority(p.template.TLSDir)
	check(t, err)
	for len(p.addrs) < 5 {
		addr := fmt.Sprint("127.0.0.1:", 20000+(uint32(os.Getpid())*100+portsTried.Add(1))%10000)
		if conn, err := net.ListenPacket("udp", addr); err == nil {
			check(t, conn.Close())
			p.addrs = append(p.addrs, addr)
		}
	}
	var members []string
	for i, addr := range p.addrs[:listed] {
		members = append(members, fmt.Sprintf("n%d=%s", i, addr))
	}
	p.template.Cluster, p.template.Join = strings.Join(members, ","), strings.Join(p.addrs[:listed], ",")
	p.template.Engine.MemtableBytes, p.listed = 1<<20, listed
	return p
}

// testPod is a node that opens and runs in the background.
type testPod struct {
	server *Server
	opened chan struct{} // closed when Open has returned
	ended  chan struct{}
	err    error
	stop   func()

	mu  sync.Mutex
	log strings.Builder
}

func (p *testPod) Write(b []byte) (int, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.log.Write(b)
}

func (p *testPod) hasLogged(text string) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return strings.Contains(p.log.String(), text)
}

func (p *podSet) config(i int) Config {
	c := p.template
	c.ID, c.Listen = fmt.Sprint("n", i), p.addrs[i]
	if i == p.held {
		c.MaxFeatureLevel = new(uint64(ring.BaseLevel))
	}
	if c.Join != "" { // a member list alone has the zones
		c.Zone = fmt.Sprint("zone", i%3)
	}
	c.Dir = filepath.Join(p.dir, c.ID)
	return c
}

func (p *podSet) start(i int) *testPod {
	pod := &testPod{opened: make(chan struct{}), ended: make(chan struct{})}
	c := p.config(i)
	c.Logger = slog.New(slog.NewTextHandler(pod, nil))
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	pod.stop = func() { cancel(); <-pod.ended }
	p.t.Cleanup(pod.stop)
	go func() {
		defer close(pod.ended)
		pod.server, pod.err = Open(ctx, c)
		close(pod.opened)
		if pod.server != nil {
			_ = errors.Join(pod.server.Run(ctx), pod.server.Close()) // the tests check the data instead
		}
	}()
	return pod
}

func (p *podSet) opened(pod *testPod) *Server {
	p.t.Helper()
	<-pod.opened
	check(p.t, pod.err)
	pod.server.Client().Timeout = time.Minute
	return pod.server
}

func (p *podSet) wipe(i int) { check(p.t, os.RemoveAll(p.config(i).Dir)) }

func (p *podSet) await(what string, isDone func() bool) {
	p.t.Helper()
	for end := time.Now().Add(time.Minute); !isDone(); time.Sleep(10 * time.Millisecond) {
		if time.Now().After(end) {
			p.t.Fatalf("timeout: %s", what)
		}
	}
}

// bootstrap starts the initial members at once and waits until they have agreed on the voters.
func (p *podSet) bootstrap() []*testPod {
	var pods []*testPod
	for i := range p.listed {
		pods = append(pods, p.start(i))
	}
	for _, pod := range pods {
		s := p.opened(pod)
		p.await("bootstrap", func() bool { h := s.Status().Health; return h.NotReady == "" && !h.VotersChanging })
	}
	return pods
}

// observer returns the startup state of a node, for polling.
func (p *podSet) observer() *memberStartup {
	check(p.t, netquic.IssueNode(p.template.TLSDir, "observer"))
	return &memberStartup{s: newSettings(Config{ID: "observer", TLSDir: p.template.TLSDir})}
}

func TestOneTemplateBootstrapsAndReadmitsTheFirstNode(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	p := newPodSet(t, 3)
	pods := p.bootstrap()
	want := pods[0].server.Status().Cluster
	for i, pod := range pods {
		r := pod.server.Status().Cluster
		if r.Cluster != want.Cluster || r.Members[i].Zone != fmt.Sprint("zone", i) || r.Replicas != 3 ||
			r.Buckets != "atomic=linearizable" || pod.hasLogged("bootstrapping a cluster") != (i == 0) {
			t.Errorf("n%d has the ring %+v", i, r)
		}
	}
	put(t, pods[1].server, "key")

	pods[0].stop()
	p.wipe(0)
	first := p.opened(p.start(0))
	if got := first.Status().Cluster.Cluster; got != want.Cluster {
		t.Fatalf("without its disk, the first node is in cluster %s, not %s", got, want.Cluster)
	}
	wantKey(t, first, "key")
}

// All listed nodes lose their disks, and the only node with data is in neither setting.
func TestEmptyInitialMembersJoinALaterMember(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	p := newPodSet(t, 2)
	p.template.Replicas = 1
	later := p.start(3) // before its cluster exists
	pods := p.bootstrap()
	p.opened(later)
	for _, pod := range append(pods, later) {
		pod.stop()
	}
	p.wipe(0)
	p.wipe(1)
	first := p.start(0)
	p.start(3)
	p.await("the first node finds n3", func() bool { return first.hasLogged("found a running cluster") })
}

func TestNoBootstrapWhileANodeIsSilent(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	p := newPodSet(t, 1)
	p.template.Join += "," + p.addrs[3]
	first := p.start(0)
	listed, _ := parseMembers(p.template.Cluster)
	c := p.observer()
	p.await("the first node confirms that it is empty", func() bool {
		_, results := c.poll(t.Context(), listed, nil)
		_, err := confirmEmpty(results)
		return err == nil
	})
	time.Sleep(25 * firstPollPause) // a wrong bootstrap would need two polls
	if first.hasLogged("bootstrapping") {
		t.Fatal("the first node bootstrapped although n3 may have data")
	}
	p.start(3)
	p.opened(first)
}

func TestConfirmEmpty(t *testing.T) {
	a, b := emptyNode{Session: 1, ID: "a", Addr: "a.kvd:1"}, emptyNode{Session: 2, ID: "b", Addr: "b.kvd:1"}
	duplicate := emptyNode{Session: 3, ID: "a"}
	for want, second := range map[string]pollResult{
		"":                      {name: "b.kvd:1", isOwnName: true, node: b},
		"from b.kvd:1 (no such": {name: "b.kvd:1", err: errors.New("no such host")},
		"but a responds there":  {name: "b.kvd:1", id: "b", node: a},
		"DNS record is stale":   {name: "b.kvd:1", isOwnName: true, node: a},
		"two nodes use the ID":  {name: "kvd:1", node: duplicate},
	} {
		empty, err := confirmEmpty([]pollResult{{name: "a.kvd:1", id: "a", node: a}, {name: "kvd:1", node: a}, second})
		if want == "" && (err != nil || len(empty) != 2) ||
			want != "" && (empty != nil || err == nil || !strings.Contains(err.Error(), want)) {
			t.Errorf("want %q, got %v, %v", want, empty, err)
		}
	}
}

func TestMayAdmitLater(t *testing.T) {
	members := []wire.MemberState{{ID: "a", State: "full"}, {ID: "b", State: "lost"}}
	for _, c := range []struct {
		epoch uint64
		id    ring.NodeID
		want  bool
	}{{1, "c", true}, {2, "b", true}, {2, "a", false}, {2, "c", false}, {0, "c", false}} {
		if got := mayAdmitLater(&wire.ClusterMembers{Epoch: c.epoch, Members: members}, c.id); got != c.want {
			t.Errorf("%+v: got %v", c, got)
		}
	}
}

func TestListEntrySuppliesDefaults(t *testing.T) {
	c := Config{ID: "b", Cluster: "a=a:1,b=b:1@east*2", Join: "all:1"}
	if s := newSettings(c); s.Advertise != "b:1" || s.Zone != "east" || s.Weight != 2 {
		t.Errorf("got %+v", s.Config)
	}
	c.Zone = "west"
	if s := newSettings(c); s.Zone != "west" || s.checkInitial() != nil {
		t.Errorf("got %+v, %v", s.Config, s.checkInitial())
	}
	for _, c.Cluster = range []string{"a", "a=a:1,a=b:1"} {
		if err := newSettings(c).checkInitial(); !isConfigError(err) {
			t.Errorf("%s: got %v", c.Cluster, err)
		}
	}
}

func FuzzDecodeEmptyNode(f *testing.F) {
	f.Add([]byte("\x00" + `{"session":"1","id":"a"}`))
	f.Add([]byte("\x00" + `{"turn":3,"members":[]}`))
	f.Add(wire.AppendError(nil, wire.ErrDraining))
	f.Fuzz(func(t *testing.T, response []byte) {
		if n, err := decodeEmptyNode(response); err == nil && (n.Session == 0 || n.ID == "") {
			t.Errorf("accepted %+v", n)
		}
	})
}
