package systemtest

import (
	"encoding/binary"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/kvdtest"
	"kvd/lsm"
)

// revertCluster is a cluster of three with helpers that fail the test.
type revertCluster struct {
	*kvdtest.Cluster
	t          *testing.T
	n1, n2, n3 *kvdtest.Member
}

func newRevertCluster(t *testing.T) *revertCluster {
	systemTest(t)
	skipUnlessLong(t, "real processes under faults")
	t.Parallel()
	c := &revertCluster{Cluster: kvdtest.NewCluster(t), t: t}
	c.n1, c.n2, c.n3 = c.Add("n1"), c.Add("n2"), c.Add("n3")
	c.must(c.Start(c.n1))
	c.must(c.Start(c.n2, "--join", c.n1.Addr))
	c.must(c.Start(c.n3, "--join", c.n1.Addr))
	c.await(c.n1, "node", "watch")
	c.await(c.n1, "health")
	return c
}

func (c *revertCluster) must(err error) {
	c.t.Helper()
	if err != nil {
		c.t.Fatal(err)
	}
}

func (c *revertCluster) await(at *kvdtest.Member, args ...string) {
	c.t.Helper()
	c.must(kvdtest.Retry(2*time.Minute, func() error { return c.Run(at.Addr, args...) }))
}

func (c *revertCluster) get(at *kvdtest.Member, key string) (string, error) {
	out, err := c.Command(c.t.Context(), "kvd", at.Addr, "get", key, "--timeout", "3s").Output()
	return strings.TrimSpace(string(out)), err
}

func TestRevertedMemberHealsWithoutOperator(t *testing.T) {
	c := newRevertCluster(t)
	c.Forbidden = slices.DeleteFunc(c.Forbidden,
		func(s string) bool { return s == kvdtest.RevertWarning })
	c.await(c.n1, "put", "atomic/counter", "1")
	c.n3.Kill()
	c.must(os.CopyFS(c.Path("image"), os.DirFS(c.n3.Data)))
	c.must(c.Start(c.n3))
	c.await(c.n1, "put", "seen", "yes", "--w", "3")
	c.await(c.n1, "health")
	time.Sleep(time.Second) // nothing shows when n1 has synced the position of n3
	c.n1.Kill()
	c.await(c.n2, "put", "atomic/counter", "5")
	c.n2.Kill()

	c.Wipe(c.n3)
	c.must(os.Rename(c.Path("image"), c.n3.Data))
	c.must(c.Start(c.n1))
	c.must(c.Start(c.n3))
	for _, at := range []*kvdtest.Member{c.n1, c.n3} {
		if got, err := c.get(at, "atomic/counter"); err == nil && got != "5" {
			t.Errorf("%s reads %s after 5 was acknowledged", at.ID, got)
		}
	}

	c.must(c.Start(c.n2))
	c.await(c.n3, "health")
	c.n2.Kill()
	c.await(c.n3, "get", "atomic/counter")
	if got, err := c.get(c.n3, "atomic/counter"); got != "5" {
		t.Errorf("the renewed member reads %q, %v", got, err)
	}
}

// The logs of every kvdtest.Cluster are checked for a revert, also those of the upgrade tests.
func TestCrashesAndClocksAreNotTakenForReverts(t *testing.T) {
	c := newRevertCluster(t)
	for i := range 6 {
		c.n3.Kill()
		if i == 2 {
			// The next start has the incarnation of a clock that is a day ahead, so for the
			// following ones the clock has been set back.
			db, err := lsm.Open(c.n3.Data, lsm.Options{})
			c.must(err)
			ahead := binary.BigEndian.AppendUint32(nil, uint32(time.Now().Add(24*time.Hour).Unix()))
			c.must(db.Put([]byte("mn"), ahead, lsm.Sync))
			c.must(db.Close())
		}
		c.must(c.Start(c.n3))
		if i%3 > 0 { // otherwise it is killed as soon as it listens
			c.await(c.n3, "put", "k", "v", "--w", "3")
		}
	}
	c.await(c.n3, "health")
}
