package nodebackup

import (
	"os"
	"path/filepath"
	"strings"

	"kvd/cmd/kvd/internal/cli"
	"kvd/lsm/tier"
	"kvd/lsm/tier/tierurl"
)

// StoreURL is the URL of an object store as it was typed: a directory may be relative.
func StoreURL(typed string) (string, error) {
	if typed != "" && !strings.Contains(typed, "://") {
		return filepath.Abs(typed)
	}
	if err := tierurl.Check(typed); err != nil {
		return "", &cli.UsageError{Err: err}
	}
	return typed, nil
}

// OpenStore opens a store of backups from here, with the keys of this user.
func OpenStore(typed string) (tier.Store, error) {
	url, err := StoreURL(typed)
	if err != nil {
		return nil, err
	}
	if dir := strings.TrimPrefix(url, "file://"); filepath.IsAbs(dir) { // else it would be made
		if _, err := os.Stat(dir); err != nil {
			return nil, err
		}
	}
	return tierurl.Open(url)
}
