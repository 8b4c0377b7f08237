package nodebackup

import (
	"context"
	"encoding/json"
	"errors"
	"os"
	"path/filepath"
	"time"

	"kvd/cmd/kvd/internal/cli"
	"kvd/lsm/vfs"
)

// RestoredScheme, followed by a database ID, takes the place of the URL in a backup request to tell
// a node that a backup of that database has been restored into it or its cluster. The node saves
// nothing. Versions up to 0.6 reject the URL, and do not count that as a failed backup.
const RestoredScheme = "restored-from://"

// restoreRecord describes the last such restore. It is kept in the data directory, so that it is
// lost together with the restored data, and so that a restore only needs to read the location.
type restoreRecord struct {
	Database string    `json:"database"`
	Finished time.Time `json:"finished"`
}

func (b *Manager) restoreRecordPath() string { return filepath.Join(b.data, "backup-restored") }

func (b *Manager) recordRestore(ctx context.Context, database string) error {
	if len(database) != len(databaseName(0)) {
		return errors.New("invalid database ID")
	}
	now := time.Now()
	data, err := json.Marshal(restoreRecord{database, now})
	if err == nil {
		err = vfs.ReplaceFile(vfs.OS, b.restoreRecordPath(), data)
	}
	// Timestamps are whole seconds, and that of the client's next backup must be after the restore.
	cli.Sleep(ctx, time.Until(now.Truncate(time.Second).Add(time.Second)))
	return err
}

// restoredFrom returns backup.Part.RestoredFrom and RestoredAt for the backup at moment. An
// unreadable record only leaves the histories separate, so it does not fail the backup.
func (b *Manager) restoredFrom(moment time.Time) (database string, at time.Time) {
	var r restoreRecord
	data, err := os.ReadFile(b.restoreRecordPath())
	if err != nil || json.Unmarshal(data, &r) != nil || !moment.After(r.Finished) {
		return "", time.Time{}
	}
	return r.Database, r.Finished
}
