package nodebackup

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"

	"kvd/cmd/kvd/internal/service"
	"kvd/lsm/backup"
	"kvd/lsm/vfs"
)

// errEmptied means that a location lacks the backups that the node has saved there.
var errEmptied = errors.New("the backup location has lost the backups of this node; check that " +
	"its volume is mounted")

// maxUsedLocations is the number of locations that a data directory remembers.
const maxUsedLocations = 32

// UsedLocations is the list of the locations to which a data directory has been backed up. The
// mount point of a volume that is not mounted looks like a new location, and only this list tells
// them apart. It is a file in the directory, with the most recently added location last.
type UsedLocations struct{ Data string }

func (u UsedLocations) file() string { return filepath.Join(u.Data, "backup-locations") }

func (u UsedLocations) read() (urls []string, err error) {
	text, err := os.ReadFile(u.file())
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	if err == nil {
		err = json.Unmarshal(text, &urls)
	}
	if err != nil {
		return nil, fmt.Errorf("read %s, which may be deleted if it is corrupt: %w", u.file(), err)
	}
	return urls, nil
}

// Add records a successful backup to url. Under sudo, the file belongs to the owner of the data.
func (u UsedLocations) Add(url string) error {
	urls, err := u.read()
	if err != nil || slices.Contains(urls, canonical(url)) {
		return err
	}

	urls = append(urls, canonical(url))
	text, err := json.Marshal(urls[max(len(urls)-maxUsedLocations, 0):])
	if err != nil {
		return err
	}

	fsys, dir, err := vfs.OpenDir(vfs.OS, u.Data) // the file then gets the access of the directory
	if err != nil {
		return err
	}
	defer dir.Close()

	write := func() error { return vfs.ReplaceFile(fsys, u.file(), text) }
	if data, err := os.Stat(u.Data); err == nil && os.Geteuid() == 0 {
		return service.ThreadAsOwner(data, write)
	}
	return write()
}

// CheckExists fails if url is a used directory that no longer exists. Opening it would create it.
func (u UsedLocations) CheckExists(url string) error {
	dir := directoryOf(url)
	if _, err := os.Stat(dir); dir == "" || !errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return u.checkUnused(url)
}

// CheckListing fails if url has been used, but its backups, all, have no part of the database.
func (u UsedLocations) CheckListing(url string, all []backup.Backup, database uint64) error {
	id := fmt.Sprintf("%016x", database)
	for _, b := range all {
		mayBeOwn := func(p backup.Part) bool { return p.Database == id || p.Corrupt }
		if slices.ContainsFunc(b.Parts, mayBeOwn) {
			return nil
		}
	}
	return u.checkUnused(url)
}

func (u UsedLocations) checkUnused(url string) error {
	urls, err := u.read()
	if slices.Contains(urls, canonical(url)) {
		return errEmptied
	}
	return err
}

// canonical returns one spelling for all URLs of a directory.
func canonical(url string) string {
	if dir := directoryOf(url); dir != "" {
		return filepath.Clean(dir)
	}
	return url
}
