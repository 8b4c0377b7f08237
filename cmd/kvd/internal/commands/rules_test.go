package commands

import (
	"errors"
	"strings"
	"testing"

	"kvd/cmd/kvd/internal/cli"
	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/replication/node"
)

func openStandalone(t *testing.T) *lsm.DB {
	db, err := lsm.Open("/db", lsm.Options{FS: vfs.NewMem()})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = db.Close() })
	if err := node.InitStandalone(db); err != nil {
		t.Fatal(err)
	}
	return db
}

func TestRestoreFailsIfRulesAreUnreadable(t *testing.T) {
	db := openStandalone(t)
	if err := db.Close(); err != nil { // all reads fail
		t.Fatal(err)
	}
	var stderr strings.Builder
	env, dbs := &cli.Env{Stderr: &stderr}, []*lsm.DB{db}
	if err := restoreRules(t.Context(), env, cli.Client{}, dbs, restoreOptions{}); !errors.Is(err, lsm.ErrClosed) {
		t.Errorf("got %v", err)
	}
	err := restoreRules(t.Context(), env, cli.Client{}, dbs, restoreOptions{keepRules: true})
	if err != nil || !strings.Contains(stderr.String(), "cannot read the bucket rules") {
		t.Errorf("with --keep-rules: %v; stderr: %s", err, &stderr)
	}
}

func TestSalvageReportsPossibleLossOfRules(t *testing.T) {
	db := openStandalone(t)
	userKey := node.EngineKey(db.Hooks().ApplicationID(), []byte("z"))
	for _, c := range []struct {
		to    []byte
		notes int
	}{{userKey, 0}, {[]byte("mc"), 1}, {nil, 1}} {
		r := lsm.SalvageReport{Losses: []lsm.Loss{{To: c.to}}}
		if err := recoverRecords(&r, db); err != nil || len(r.Notes) != c.notes {
			t.Errorf("a loss up to %q: notes %v, error %v", c.to, r.Notes, err)
		}
	}
}
