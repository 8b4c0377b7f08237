package nodebackup

import (
	"errors"
	"fmt"
	"net/url"
	"os"
	"path/filepath"
	"strings"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/status"
	"kvd/lsm/backup"
	"kvd/lsm/tier"
	"kvd/lsm/tier/tierurl"
)

// StoreURL validates the URL of an object store that a user gave, and makes a directory path
// absolute.
func StoreURL(typed string) (string, error) {
	if typed != "" && !strings.Contains(typed, "://") {
		return filepath.Abs(typed)
	}
	if err := tierurl.Check(typed); err != nil {
		return "", &cli.UsageError{Err: err}
	}
	return typed, nil
}

// OpenStore opens an existing backup location with the credentials of this process. The argument is
// the URL or path as the user has typed it.
func OpenStore(typed string) (tier.Store, error) {
	where, err := StoreURL(typed)
	if err != nil {
		return nil, err
	}
	dir := directoryOf(where)
	if dir != "" { // Open would create it
		if _, err := os.Stat(dir); err != nil {
			return nil, err
		}
	}
	return CreateStore(where, dir)
}

// directoryOf returns the directory that a result of StoreURL names, or "".
func directoryOf(where string) string {
	if u, err := url.Parse(where); err == nil && u.Scheme == "file" {
		where = u.Path
	}
	if !filepath.IsAbs(where) {
		return ""
	}
	return where
}

// WithTakeOverHint marks the errors that --take-over ends. Clients and the health check recognize
// the mark, and show the command.
func WithTakeOverHint(err error) error {
	if errors.Is(err, backup.ErrNotOwner) || errors.Is(err, errEmptied) {
		return fmt.Errorf("%w%s", err, status.TakeOverHint)
	}
	return err
}
