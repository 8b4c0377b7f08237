package nodebackup

import (
	"context"
	"errors"
	"io"
	"io/fs"
	"os"
	"path/filepath"

	"kvd/cmd/kvd/internal/service"
	"kvd/lsm/tier"
	"kvd/lsm/tier/tierurl"
)

// CreateStore opens a backup location for a command, and creates it if it is a missing directory.
// Under sudo, what the command writes there belongs to the user of the node, which could not use
// the files of root. The directory source holds what the command copies.
func CreateStore(url, source string) (tier.Store, error) {
	dir := directoryOf(url)
	if os.Geteuid() != 0 || dir == "" {
		return tierurl.Open(url)
	}
	s := &ownedStore{owner: ownerOf(dir, source)}
	err := s.asOwner(func() (err error) {
		s.Store, err = tierurl.Open(url)
		return err
	})
	return s, err
}

// ownerOf returns a file whose owner is the user who should write to the location dir, or nil for
// root. That is the owner of the existing backups, or else of the source or of the service's state
// directory. The owner of an empty location does not count, because that user may have no right to
// read the source.
func ownerOf(dir, source string) fs.FileInfo {
	if info, err := os.Stat(filepath.Join(dir, "backups")); err == nil {
		return info
	}
	for _, name := range []string{source, service.StateDir} {
		if info, err := os.Stat(name); err == nil && !service.BelongsToRoot(info) {
			return info
		}
	}
	return nil
}

// ownedStore is a directory to which root writes as another user.
type ownedStore struct {
	tier.Store
	owner fs.FileInfo // nil for root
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
