package netquic

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
)

// ReadSecret is like [ReadPrivate], for a file that the user names and that contains a token or a
// password. Its errors show the path only as [SecretFileName] does.
func ReadSecret(path string) ([]byte, error) {
	_, err := os.Stat(path)
	if e, ok := errors.AsType[*fs.PathError](err); ok {
		return nil, &fs.PathError{Op: "open", Path: SecretFileName(path), Err: e.Err}
	}
	return ReadPrivate(path)
}

// SecretFileName returns the path of a file with a secret as a message may show it. A user may have
// given the secret in place of its file, so the result is "***" unless the file exists, or the path
// names a directory that does.
func SecretFileName(path string) string {
	if _, err := os.Lstat(path); err == nil {
		return path
	}
	// Any word is in the current directory, and a random secret can begin with a slash.
	dir := filepath.Dir(path)
	if _, err := os.Stat(dir); err == nil && dir != filepath.Dir(dir) {
		return path
	}
	return "***"
}
