package nodebackup

import (
	"os"
	"path/filepath"
	"strings"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/service"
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

// OpenStore opens an existing backup location with the credentials of this process.
func OpenStore(typed string) (tier.Store, error) {
	url, err := StoreURL(typed)
	if err != nil {
		return nil, err
	}
	if dir := strings.TrimPrefix(url, "file://"); filepath.IsAbs(dir) { // Open would create it
		if _, err := os.Stat(dir); err != nil {
			return nil, err
		}
	}
	return CreateStore(url, service.StateDir)
}
