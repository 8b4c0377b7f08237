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
// that runs as that user could not use the files of root. data is a directory of that node.
func CreateStore(url, data string) (tier.Store, error) {
	dir := strings.TrimPrefix(url, "file://")
	if os.Geteuid() != 0 || !filepath.IsAbs(dir) {
		return tierurl.Open(url)
	}
	s := &ownedStore{owner: ownerOf(dir, data)}
	err := s.asOwner(func() (err error) {
		s.Store, err = tierurl.Open(url)
		return err
	})
	return s, err
}

// ownerOf returns a file of the user who writes to a location: its backups, the nearest directory
// that exists or, if that is shared with other users, the directory data.
func ownerOf(dir, data string) fs.FileInfo {
	name := filepath.Join(dir, "backups")
	info, err := os.Stat(name)
	isEmpty := err != nil
	for err != nil && name != filepath.Dir(name) {
		name = filepath.Dir(name)
		info, err = os.Stat(name)
	}
	if err == nil && isEmpty && info.Mode()&0o022 != 0 {
		if node, err := os.Stat(data); err == nil {
			return node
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

// asOwner calls write as the owner, and again as root if the owner lacks permission.
func (s *ownedStore) asOwner(write func() error) error {
	if s.owner != nil {
		if err := service.ThreadAsOwner(s.owner, write); !errors.Is(err, fs.ErrPermission) {
			return err
		}
	}
	return write()
}
