package netquic

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
)

// FoundCluster creates cluster credentials for a standalone server whose identity EnsureIdentity
// has created in dir. It creates a CA, and issues the certificate of the first node for the
// server's existing key, so the server's pin stays valid. After a crash, call it again.
func FoundCluster(dir, name string) (*ClusterIdentity, error) {
	if err := CheckName(name); err != nil {
		return nil, err
	}
	if _, err := CreateAuthority(dir); err != nil && !errors.Is(err, fs.ErrExist) {
		return nil, err
	}
	path := filepath.Join(dir, name+".key")
	if _, err := os.Stat(path); errors.Is(err, fs.ErrNotExist) {
		key, err := ReadPrivate(filepath.Join(dir, keyFile))
		if err == nil {
			err = writeFile(path, key, 0o600)
		}
		if err != nil {
			return nil, err
		}
	}
	return LoadCluster(dir, name)
}
