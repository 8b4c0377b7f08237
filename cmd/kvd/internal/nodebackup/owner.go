package nodebackup

import (
	"context"
	"errors"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"kvd/cmd/kvd/internal/service"
	"kvd/lsm/tier"
	"kvd/lsm/tier/tierurl"
)

// CreateStore opens a backup location for a command, and creates it if it is a missing directory.
// Under sudo, what the command writes there belongs to the user of the location, because a node
// that runs as that user could not use the files of root.
func CreateStore(url string) (tier.Store, error) {
	dir := strings.TrimPrefix(url, "file://")
	if os.Geteuid() != 0 || !filepath.IsAbs(dir) {
		return tierurl.Open(url)
	}
	s := &ownedStore{owner: ownerOf(dir)}
	err := s.asOwner(func() (err error) {
		s.Store, err = tierurl.Open(url)
		return err
	})
	return s, err
}

// ownerOf returns a file of the user who writes to a location: its backups, the nearest directory
// that exists or, if that is shared with other users, the directory of the service.
func ownerOf(dir string) fs.FileInfo {
	name := filepath.Join(dir, "backups")
	info, err := os.Stat(name)
	for err != nil && name != filepath.Dir(name) {
		name = filepath.Dir(name)
		info, err = os.Stat(name)
	}
	if err == nil && name == dir && info.Mode()&0o022 != 0 {
		if state, err := os.Stat(service.StateDir); err == nil {
			return state
		}
	}
	return info
}

// ownedStore is a directory to which root writes as another user.
type ownedStore struct {
	tier.Store
	owner fs.FileInfo // nil if it is unknown
}

func (s *ownedStore) Put(ctx context.Context, name string, r io.ReaderAt, size int64) error {
	return s.asOwner(func() error { return s.Store.Put(ctx, name, r, size) })
}

// asOwner writes as root only where the owner may not, and so cannot be locked out.
func (s *ownedStore) asOwner(write func() error) error {
	if s.owner != nil {
		if err := service.ThreadAsOwner(s.owner, write); !errors.Is(err, fs.ErrPermission) {
			return err
		}
	}
	return write()
}
