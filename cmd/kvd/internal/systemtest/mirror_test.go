package systemtest

import (
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"os/exec"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/hashpages"
	"kvd/cmd/kvprove/testaddr"
	"kvd/cmd/kvprove/testform"
	"kvd/replication/client"
	"kvd/replication/localtxn"
)

var mirroredBuckets = []string{"app", "atomic"}

// TestMirrorUnderFaults checks that a target converges, has the writes that its status claims, and
// is safe from the mirror after a promotion. With -budget, the faults before the restores repeat.
func TestMirrorUnderFaults(t *testing.T) {
	systemTest(t)
	if testform.Race && *budget == 0 {
		t.Skip("real processes")
	}
	skipUnlessLong(t, "real processes under faults")
	t.Parallel()
	m := &mirrorStory{mirrorSites: newMirrorSites(t, drawSeed(t), true, mirroredBuckets...),
		processes: map[string]*mirrorProcess{}, acknowledged: map[string][]acknowledgment{}}
	began := time.Now()
	step := func(name string, do func()) {
		do()
		t.Logf("%5.1fs %s", time.Since(began).Seconds(), name)
	}
	step("first copy", m.firstCopy)
	stopWriters := m.startWriters()
	defer stopWriters()
	step("backups", m.backups)
	for again := true; again; again = time.Since(began) < *budget {
		step("kills", m.kills)
		step("paused mirror", m.pausedMirror)
		step("cut link", m.cutLink)
	}
	stopWriters()
	step("convergence", m.wantEqual)
	step("restore of the target", m.restoreTarget)
	step("restore of the source", m.restoreSource)
	step("promotion", m.promotion)
}

type mirrorStory struct {
	*mirrorSites
	processes map[string]*mirrorProcess // by bucket
	metrics   string                    // the address of those of the bucket app

	mu           sync.Mutex
	acknowledged map[string][]acknowledgment // for the keys whose value only grows
}

type acknowledgment struct {
	at    time.Time
	value int64
}

func (m *mirrorStory) must(_ any, err error) {
	m.t.Helper()
	if err != nil {
		m.t.Fatal(err)
	}
}

func (m *mirrorStory) startMirrors(flags ...string) {
	m.metrics = testaddr.Free()
	m.processes["app"] = m.run("app", append(flags, "--metrics", m.metrics)...)
	m.processes["atomic"] = m.run("atomic", flags...)
}

func (m *mirrorStory) firstCopy() {
	for _, bucket := range mirroredBuckets {
		var pairs []client.Pair
		for i := range 600 {
			pairs = append(pairs, client.Pair{Key: fmt.Appendf(nil, "%s/k%d", bucket, i), Value: []byte("old")})
		}
		m.source.retry(func() error { return m.from.PutAll(m.t.Context(), pairs, client.WriteOptions{}, nil) })
	}
	var fields []hashpages.Field
	for i := range 300 {
		fields = append(fields, hashpages.Field{Name: fmt.Append(nil, i), Value: make([]byte, 100)})
	}
	m.must(nil, hashpages.Pairs(hashpages.HashKind, []byte("atomic/hash"), fields, func(key, value []byte) error {
		_, err := m.from.Put(m.t.Context(), key, value, client.WriteOptions{})
		return err
	}))
	m.startMirrors()
	m.await()
}

func (m *mirrorStory) backups() {
	for _, c := range []*chaosCluster{m.source, m.target} {
		m.admin(c, "backup", c.Path("backup"))
	}
}

// startWriters keeps changing the source, until the returned function is called.
func (m *mirrorStory) startWriters() (stop func()) {
	ctx, cancel := context.WithCancel(m.t.Context())
	var running sync.WaitGroup
	for _, bucket := range mirroredBuckets {
		r := rand.New(rand.NewPCG(m.source.r.Uint64(), 0))
		running.Go(func() {
			for n := int64(1); ctx.Err() == nil; n++ {
				m.increase(fmt.Sprintf("%s/counter%d", bucket, r.IntN(20)), n)
				m.churn(r, bucket, n)
				time.Sleep(15 * time.Millisecond)
			}
		})
	}
	return func() { cancel(); running.Wait() }
}

func (m *mirrorStory) increase(key string, n int64) {
	var err error
	if strings.HasPrefix(key, "atomic/") {
		n, err = m.from.Add(m.t.Context(), []byte(key), 1, client.WriteOptions{})
	} else {
		_, err = m.from.Put(m.t.Context(), []byte(key), fmt.Append(nil, n), client.WriteOptions{Strict: true})
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if err == nil {
		m.acknowledged[key] = append(m.acknowledged[key], acknowledgment{time.Now(), n})
	}
}

// churn deletes a key, or writes it with an expiry time or with siblings. Any outcome is valid.
func (m *mirrorStory) churn(r *rand.Rand, bucket string, n int64) {
	ctx, key := m.t.Context(), fmt.Appendf(nil, "%s/k%d", bucket, r.IntN(700))
	o := client.WriteOptions{Strict: true}
	if r.IntN(3) == 0 {
		_, _ = m.from.Delete(ctx, key, o)
		return
	}
	v, _ := m.from.Get(ctx, key, client.ReadOptions{})
	o.Context, o.TTL = v.Context, time.Duration(r.IntN(2))*time.Hour
	for sibling := range 1 + r.IntN(2) {
		_, _ = m.from.Put(ctx, key, fmt.Append(nil, n, sibling), o)
	}
}

// await runs kvd mirror wait for all mirrors, and checks the time that it reports.
func (m *mirrorStory) await() {
	m.t.Helper()
	began := time.Now()
	statuses, errs := make([]mirrorStatus, len(mirroredBuckets)), make([]error, len(mirroredBuckets))
	var running sync.WaitGroup
	for i, bucket := range mirroredBuckets {
		running.Go(func() { statuses[i], errs[i] = m.control("wait", bucket) })
	}
	running.Wait()
	for i, bucket := range mirroredBuckets {
		if errs[i] != nil { // the target may still be recovering
			statuses[i] = m.mustControl("wait", bucket)
		}
		if statuses[i].CompleteAt.Before(began) {
			m.t.Fatalf("a wait that began at %v has ended with %+v", began, statuses[i])
		}
	}
}

// wantRecordedWrites checks that the target has all writes before the time in its status.
func (m *mirrorStory) wantRecordedWrites() {
	m.t.Helper()
	for _, bucket := range mirroredBuckets {
		completeAt, minimum := m.mustControl("status", bucket).CompleteAt, map[string]int64{}
		m.mu.Lock()
		for key, all := range m.acknowledged {
			for _, a := range all {
				if strings.HasPrefix(key, bucket+"/") && a.at.Before(completeAt) {
					minimum[key] = a.value
				}
			}
		}
		m.mu.Unlock()
		for key, want := range minimum {
			var v client.Values
			m.target.retry(func() (err error) {
				v, err = m.to.Get(m.t.Context(), []byte(key), client.ReadOptions{Strict: true})
				return err
			})
			if !slices.ContainsFunc(v.All, func(value []byte) bool {
				n, _ := strconv.ParseInt(string(value), 10, 64)
				return n >= want
			}) {
				m.t.Fatalf("the target is complete at %v, but %s is %s instead of %d", completeAt, key, v.All, want)
			}
		}
		count(m.t, "mirrored writes checked against the recorded time", int64(len(minimum)))
	}
}

// contents lists the keys of the mirrored buckets with their values and expiry times.
func (m *mirrorStory) contents(c *client.ClusterClient) (lines []string) {
	m.t.Helper()
	m.target.retry(func() error {
		lines = nil
		return c.ScanValues(m.t.Context(), []byte("a"), []byte("b"), 0, client.ReadOptions{Level: client.All},
			func(key []byte, v client.Values) error {
				if hashpages.IsPart(key) {
					return nil
				}
				if hashpages.IsRoot(v.All[0]) {
					fields, err := m.fieldsOf(c, key)
					lines = append(lines, fields...)
					return err
				}
				for i, value := range v.All {
					var expires time.Time
					if v.Expires != nil {
						expires = v.Expires[i]
					}
					lines = append(lines, fmt.Sprintf("%s=%s %d", key, value, expires.UnixMilli()))
				}
				return nil
			})
	})
	slices.Sort(lines)
	return lines
}

// fieldsOf lists the fields of a large hash, whose stored keys differ between the sides.
func (m *mirrorStory) fieldsOf(c *client.ClusterClient, key []byte) (lines []string, err error) {
	fields, _, err := hashpages.Read(func(keys [][]byte) ([]localtxn.Held, error) {
		all, err := c.GetAll(m.t.Context(), keys, client.ReadOptions{})
		states := make([]localtxn.Held, len(keys))
		for i, v := range all {
			if len(v.All) > 0 {
				states[i] = localtxn.Held{Value: v.All[0], Version: v.Version}
			}
		}
		return states, err
	}, key)
	for _, f := range fields {
		lines = append(lines, fmt.Sprintf("%s %s=%x", key, f.Name, f.Value))
	}
	return lines, err
}

// wantEqual needs more than one attempt if a write with an unknown outcome has arrived late.
func (m *mirrorStory) wantEqual() {
	m.t.Helper()
	m.target.retry(func() error {
		m.await()
		source, target := m.contents(m.from), m.contents(m.to)
		for i := range max(len(source), len(target), 1) {
			if i >= min(len(source), len(target)) || source[i] != target[i] {
				m.t.Logf("the sides differ from %.1q and %.1q on", source[i:], target[i:])
				return fmt.Errorf("the source has %d values, and the target %d", len(source), len(target))
			}
		}
		return nil
	})
}

func (m *mirrorStory) kills() {
	source, target := m.source.r.IntN(3), m.target.r.IntN(3)
	m.source.kill(source)
	m.target.kill(target)
	time.Sleep(time.Duration(m.source.r.IntN(1500)) * time.Millisecond)
	for _, p := range m.processes {
		p.kill()
	}
	m.wantRecordedWrites()
	for i := range 20 { // accidents
		_, _ = m.to.Put(m.t.Context(), fmt.Appendf(nil, "%s/k%d", mirroredBuckets[i%2], 690+i), nil,
			client.WriteOptions{})
	}
	m.startMirrors()
	m.await()
	m.wantRecordedWrites()
	m.source.start(source)
	m.target.start(target)
}

func (m *mirrorStory) setLinkCut(isCut bool) {
	for _, n := range m.source.nodes {
		n.proxy.AreClientsCut.Store(isCut)
	}
}

func (s *mirrorSites) setLatency(roundTrip time.Duration) {
	for _, n := range s.source.nodes {
		n.proxy.ClientDelay.Store(int64(roundTrip / 2))
	}
}

func (m *mirrorStory) cutLink() {
	const outage = 2 * time.Second
	m.setLinkCut(true)
	time.Sleep(outage)
	m.wantRecordedWrites()
	response, err := http.Get("http://" + m.metrics + "/metrics")
	m.must(nil, err)
	defer response.Body.Close()
	text, _ := io.ReadAll(response.Body)
	found := regexp.MustCompile(`kvd_mirror_lag_seconds{mirror="app"} (\S+)`).FindSubmatch(text)
	if found == nil {
		m.t.Fatalf("the metrics are:\n%s", text)
	}
	if lag, _ := strconv.ParseFloat(string(found[1]), 64); lag < outage.Seconds() {
		m.t.Errorf("the lag is %v after an outage of %v", lag, outage)
	}
	m.setLinkCut(false)
}

// pausedMirror replaces the processes while they are paused, and then lets both sets run.
func (m *mirrorStory) pausedMirror() {
	paused := []*mirrorProcess{m.processes["app"], m.processes["atomic"]}
	for _, p := range paused {
		p.signal(syscall.SIGSTOP)
	}
	m.startMirrors()
	time.Sleep(2 * time.Second)
	for _, p := range paused {
		p.signal(syscall.SIGCONT)
	}
	time.Sleep(time.Second)
	for _, p := range paused {
		p.kill()
	}
	m.await() // until then, a write of the second process may set a key back
}

func (m *mirrorStory) restore(c *chaosCluster) {
	for i := range c.nodes {
		c.wipe(i)
	}
	for i, n := range c.nodes {
		out, err := exec.Command("kvd", "restore", c.Path("backup"), "--node", n.ID,
			"--data", n.Data).CombinedOutput()
		if err != nil {
			m.t.Fatalf("%v: %s", err, out)
		}
		c.start(i)
	}
	m.admin(c, "node", "recover", "--yes")
	m.connect()
}

func (m *mirrorStory) restoreTarget() {
	m.restore(m.target)
	m.wantRecordedWrites()
	m.wantEqual()
}

func (m *mirrorStory) restoreSource() {
	newest := m.contents(m.to)
	m.restore(m.source)
	m.setLatency(time.Millisecond) // a dry run takes a round trip for every few partitions
	restarted, dryRun := m.run("app"), m.run("app", "--dry-run")
	for _, p := range m.processes {
		p.wantExit(m.t, 1, "--accept-source")
	}
	restarted.wantExit(m.t, 2, "--accept-source ")
	dryRun.wantExit(m.t, 0, "app/counter")
	if !slices.Equal(newest, m.contents(m.to)) {
		m.t.Fatal("the mirror has copied from a restored source")
	}
	m.setLatency(siteLatency)
	_, hint, _ := strings.Cut(restarted.output(), "add --accept-source ")
	m.startMirrors("--accept-source", strings.Fields(hint)[0])
	m.wantEqual()
}

// promotion promotes the target while the mirrors are paused with changes in flight.
func (m *mirrorStory) promotion() {
	stopWriters := m.startWriters()
	defer stopWriters()
	time.Sleep(500 * time.Millisecond)
	for _, p := range m.processes {
		p.signal(syscall.SIGSTOP)
	}
	m.mustControl("promote", "atomic")
	keys := m.writeAsApplication("atomic")
	m.target.kill(2)
	for range 2 { // the second attempt has nothing left to revoke
		m.target.retry(func() error {
			_, err := m.control("promote", "app")
			if err == nil {
				m.t.Fatal("a promotion has ignored a member that is down")
			}
			if !strings.Contains(err.Error(), "accept its writes: n3") {
				return err
			}
			return nil
		})
	}
	if status := m.mustControl("promote", "app", "--force"); status.State != "promoted" {
		m.t.Fatalf("the status is %+v", status)
	}
	m.target.start(2)
	m.connect()
	keys = append(keys, m.writeAsApplication("app")...)
	for _, p := range m.processes {
		p.signal(syscall.SIGCONT)
	}
	for _, p := range m.processes {
		p.wantExit(m.t, 0, "promoted")
	}
	all, err := m.to.GetAll(m.t.Context(), keys, client.ReadOptions{Strict: true})
	m.must(nil, err)
	for i, v := range all {
		if !slices.ContainsFunc(v.All, func(value []byte) bool { return string(value) == "application" }) {
			m.t.Errorf("%s is %s after the promotion", keys[i], v.All)
		}
	}
}

func (m *mirrorStory) writeAsApplication(bucket string) (keys [][]byte) {
	for i := range 20 {
		key := fmt.Appendf(nil, "%s/counter%d", bucket, i)
		keys = append(keys, key)
		m.target.retry(func() error {
			_, err := m.to.Put(m.t.Context(), key, []byte("application"), client.WriteOptions{Strict: true})
			return err
		})
	}
	return keys
}
