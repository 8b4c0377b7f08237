package main

import (
	"fmt"
	"log/slog"
	"strings"

	"kvd/lsm"
	"kvd/lsm/backup"
	"kvd/lsm/tier"
)

// restoring is a restore that a node goes on with while it serves; the zero value none.
type restoring struct {
	source lsm.RestoreSource
	store  tier.Store
}

// openRestoring looks whether kvd restore --on-demand has made the directory.
func openRestoring(dir string, log *slog.Logger) (r restoring, err error) {
	u, err := backup.Resume(dir)
	if u == nil {
		return r, err
	}
	if r.store, err = openBackups(u.Store); err != nil {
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

// restoreStatus is what kvd status says of a restore that goes on.
func restoreStatus(m *lsm.RestoreMetrics) string {
	const width = 20
	left := min(float64(m.Bytes)/float64(max(m.Total, 1)), 1)
	full := int(width * (1 - left))
	text := fmt.Sprintf("[%s%s] %.0f%%; %s (%s) left to download", strings.Repeat("#", full),
		strings.Repeat(".", width-full), 100*(1-left), plural(m.Tables, "SSTable"),
		megabytes(int64(m.Bytes)))
	if m.Failed > 0 {
		text += fmt.Sprintf("; %s corrupt in the backup", plural(m.Failed, "SSTable"))
	}
	if m.Error != "" {
		text += "; retrying after error: " + harmless(m.Error)
	}
	return text
}
