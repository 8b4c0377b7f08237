package daemon

import (
	"fmt"
	"log/slog"

	"kvd/cmd/kvd/internal/nodebackup"
	"kvd/lsm"
	"kvd/lsm/backup"
	"kvd/lsm/tier"
)

// restoring is an on-demand restore: the node serves at once, and downloads its SSTables from a
// backup in the background. The zero value means that there is no such restore.
type restoring struct {
	source lsm.RestoreSource
	store  tier.Store
}

// openRestoring opens the backup if dir was created by "kvd restore --on-demand" and is incomplete.
func openRestoring(dir string, log *slog.Logger) (r restoring, err error) {
	u, err := backup.Resume(dir)
	if u == nil {
		return r, err
	}
	r.store, err = nodebackup.OpenStore(u.Store)
	if err != nil {
		return r, fmt.Errorf("open the backup for the on-demand restore: %w", err)
	}
	log.Info("on-demand restore: downloading data in the background", "moment", u.Part.Moment,
		"of", u.Part.Node, "store", u.Store, "bytes", u.Part.Bytes)
	r.source = u.From(r.store)
	return r, nil
}

func (r *restoring) close() error {
	if r.store == nil {
		return nil
	}
	return r.store.Close()
}
