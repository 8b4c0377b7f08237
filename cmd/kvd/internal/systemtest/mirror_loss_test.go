package systemtest

import (
	"testing"

	"kvd/replication/client"
)

// A cluster that is rebuilt from the same member list has the ID of the old one.
func TestMirrorStopsAtRebuiltSource(t *testing.T) {
	systemTest(t)
	skipUnlessLong(t, "real processes under faults")
	t.Parallel()
	s, key := newMirrorSites(t, drawSeed(t), false, "app"), []byte("app/k")
	s.source.retry(func() error {
		_, err := s.from.Put(t.Context(), key, []byte("v"), client.WriteOptions{Strict: true})
		return err
	})
	p := s.run("app")
	s.mustControl("wait", "app")
	p.kill()
	for i := range s.source.nodes {
		s.source.wipe(i)
	}
	s.source.bootstrap()
	s.admin(s.source, "bucket", "feed", "app")
	s.admin(s.source, "watch", "app/", "--until-current")
	s.run("app").wantExit(t, 2, "add --accept-source ")
	if v, err := s.to.Get(t.Context(), key, client.ReadOptions{}); err != nil || len(v.All) == 0 {
		t.Fatalf("the target has lost the key: %v", err)
	}
}
