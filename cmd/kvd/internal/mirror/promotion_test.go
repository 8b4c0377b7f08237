package mirror

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvprove/testcluster"
	"kvd/cmd/kvprove/testform"
	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/replication/access"
	"kvd/replication/client"
	"kvd/replication/cluster"
	"kvd/replication/node"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// promotable is a standalone node or a cluster of one member, with the users of a target.
type promotable struct {
	*site
	isCluster bool
	disk      *vfs.Mem
	stop      func() error
}

type callFunc func(ctx context.Context, req, dst []byte) ([]byte, error)

func (f callFunc) Call(ctx context.Context, req, dst []byte) ([]byte, error) { return f(ctx, req, dst) }
func (callFunc) Close() error                                                { return nil }

func sideOf(t *testing.T, call callFunc) side {
	c := client.NewClusterClient([]string{"node"}, func(string) (client.Caller, error) { return call, nil }, errLost)
	t.Cleanup(func() { _ = c.Close() })
	return side{ClusterClient: c, name: "target"}
}

func newPromotable(t *testing.T, isCluster bool) *promotable {
	p := &promotable{site: &site{t: t}, isCluster: isCluster, disk: vfs.NewMem()}
	p.disk.SetCapacity(32 << 20)
	p.start()
	t.Cleanup(func() { p.must(nil, p.stop()) })
	p.setFeed("atomic/", "1m")
	(&world{target: p.site, prefix: "atomic/", token: access.NewToken()}).addUsers()
	return p
}

func (p *promotable) start() {
	engine := lsm.Options{FS: p.disk, MemtableBytes: 1 << 20}
	if p.isCluster {
		m := testcluster.Open(p.t, engine, cluster.Options{Authority: 1,
			Buckets: "atomic=linearizable", Members: func([]ring.Member) {}})
		m.Launch()
		time.Sleep(5 * time.Second)
		p.side, p.stop = sideOf(p.t, m.Call), m.Close
		return
	}
	db, err := lsm.Open("/db", engine)
	p.must(nil, err)
	p.must(nil, node.InitStandalone(db))
	p.side, p.stop = sideOf(p.t, node.New(db, node.Options{}).Call), db.Close
}

// saveCurrent saves the record of a mirror that is current.
func (p *promotable) saveCurrent(name string, bound uint64) {
	identity, err := p.identify(p.t.Context(), []byte("atomic/"))
	p.must(nil, err)
	r := record{Format: recordFormat, Name: name, Prefix: []byte("atomic/"), User: "mirror", Target: identity,
		CompleteAt: time.Now(), VersionBound: bound, VersionBoundAt: time.Now()}
	p.must(nil, r.save(p.t.Context(), p.side))
}

// takeToken acquires and releases a lock, and returns its version.
func (s *site) takeToken(key string) uint64 {
	s.put(key, "holder")
	token := s.get(key).Version
	s.must(s.Delete(s.t.Context(), []byte(key), client.WriteOptions{}))
	return token
}

func (s *site) wantPromotion(name, problem string) {
	s.t.Helper()
	r, err := promote(s.t.Context(), s.side, name, false)
	s.must(nil, err)
	if !r.isPromoted() || !strings.Contains(r.Problem, problem) || problem == "" && r.Problem != "" {
		s.t.Fatalf("the final record is %+v, want the problem %q", r, problem)
	}
}

func TestFencingTokensIncreaseAcrossSwitches(t *testing.T) {
	for _, isCluster := range [][2]bool{{false, false}, {false, true}, {true, true}} {
		synctest.Test(t, func(t *testing.T) {
			from, to := newPromotable(t, isCluster[0]), newPromotable(t, isCluster[1])
			to.takeToken("atomic/lock") // begins a round
			last := from.takeToken("atomic/lock")
			for i := range 4 {
				name := fmt.Sprint("switch", i)
				bound, err := from.VersionBound(t.Context())
				if err != nil || bound < last {
					t.Fatalf("%v, %s: the bound is %d after the token %d: %v", isCluster, name, bound, last, err)
				}
				to.saveCurrent(name, bound)
				to.wantPromotion(name, "")
				if i >= 2 {
					to.must(nil, to.stop())
					to.start()
				}
				if last = to.takeToken("atomic/lock"); last <= bound {
					t.Fatalf("%v, %s: the token %d does not exceed %d", isCluster, name, last, bound)
				}
				from, to = to, from
			}
		})
	}
}

func TestSwitchCoversVersionsOfDeletedKeys(t *testing.T) {
	inWorld(t, "atomic", func(w *world) {
		w.start(w.newMirror())
		w.await()
		w.source.change(ring.Change{Do: ring.Configure, // far beyond the margin
			Settings: ring.Settings{ring.VersionsAbove: fmt.Sprint(uint64(1) << 50)}})
		old := w.source.takeToken("atomic/lock")
		w.await()
		w.target.wantPromotion("dr", "")
		_, err := w.target.PutIf(w.t.Context(), []byte("atomic/lock"), nil, client.IfVersion(old),
			client.WriteOptions{})
		if _, isFalse := errors.AsType[*wire.ConditionError](err); !isFalse {
			w.t.Errorf("a condition on a version of the source: %v", err)
		}
		if token := w.target.takeToken("atomic/lock"); token <= old {
			w.t.Errorf("the token went from %d to %d", old, token)
		}
	})
}

func TestPromotionReportsWhatIsNotGuaranteed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newPromotable(t, false)
		p.saveCurrent("exhausted", 1<<52)
		p.wantPromotion("exhausted", "were not raised")
		for name, at := range map[string]time.Time{"none": {}, "outdated": time.Now().Add(-time.Minute)} {
			p.saveCurrent(name, 0)
			r, err := loadRecord(t.Context(), p.side, name)
			p.must(nil, err)
			r.VersionBoundAt, r.Inconsistent, r.HasMoreInconsistent = at, [][]byte{[]byte("cart")}, true
			p.must(nil, r.save(t.Context(), p.side))
			p.wantPromotion(name, "by an estimate")
			r, err = inspect(t.Context(), p.side, name)
			p.must(nil, err)
			if text := statusOf(r, time.Now()).problems(); !strings.HasSuffix(text,
				"and others, may be inconsistent in the target: cart") {
				t.Errorf("the problems are %q", text)
			}
		}
	})
}

func TestFullTargetIsNamedAndPromoted(t *testing.T) {
	testform.Slow(t)
	for _, isCluster := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			p := newPromotable(t, isCluster)
			p.saveCurrent("dr", 1)
			fill := func(format string) (written int) {
				for value := make([]byte, 100_000); ; written += len(value) {
					rand.Read(value)
					_, err := p.Put(t.Context(), fmt.Appendf(nil, format, written), value, client.WriteOptions{})
					if errors.Is(err, client.ErrDiskFull) {
						return written
					}
					p.must(nil, err)
				}
			}
			for i := 0; fill(fmt.Sprint("app/", i, "/%d")) > 0; i++ {
				time.Sleep(5 * time.Second) // a flush can free space
			}
			time.Sleep(2 * time.Second)
			if r, err := inspect(t.Context(), p.side, "dr"); err != nil || !strings.Contains(r.Problem, "disk full") {
				t.Fatalf("cluster %t: the status is %+v: %v", isCluster, r, err)
			}
			p.wantPromotion("dr", "")
			p.changeUsers(access.Change{Do: access.GrantRights, Name: "mirror",
				Grants: []access.Grant{{Prefix: []byte("app/"), Rights: access.Write}}})
			if n := fill(recordPrefix + "%d" + promotedSuffix); n > 1<<20 {
				t.Errorf("cluster %t: final records took %d bytes of the reserve", isCluster, n)
			}
		})
	}
}
