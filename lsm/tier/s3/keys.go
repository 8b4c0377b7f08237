package s3

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"
	"time"

	"github.com/minio/minio-go/v7/pkg/credentials"
)

// Keys loads credentials from the standard AWS locations. It first tries the environment variables
// AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_SESSION_TOKEN. Otherwise it reads the profile
// AWS_PROFILE from the file AWS_SHARED_CREDENTIALS_FILE, by default ~/.aws/credentials.
//
// The file must be readable only by its owner. Mounted secrets are exempt: a group-readable file
// owned by root, or a file on a read-only file system.
func Keys() (*credentials.Credentials, error) {
	id, secret := os.Getenv("AWS_ACCESS_KEY_ID"), os.Getenv("AWS_SECRET_ACCESS_KEY")
	if id != "" && secret != "" {
		return credentials.NewStaticV4(id, secret, os.Getenv("AWS_SESSION_TOKEN")), nil
	}
	if id != "" || secret != "" {
		return nil, errors.New("incomplete object store credentials: set both AWS_ACCESS_KEY_ID " +
			"and AWS_SECRET_ACCESS_KEY")
	}
	file := os.Getenv("AWS_SHARED_CREDENTIALS_FILE")
	if file == "" {
		home, err := os.UserHomeDir()
		if err != nil {
			return nil, errNoKeys
		}
		file = filepath.Join(home, ".aws", "credentials")
		if _, err := os.Stat(file); errors.Is(err, fs.ErrNotExist) {
			return nil, errNoKeys
		}
	}
	keys := credentials.New(&keyFile{path: file})
	_, err := keys.GetWithContext(nil) // report a bad file before the first request
	return keys, err
}

// HasKeys reports whether this process has a source of credentials.
func HasKeys() bool {
	_, err := Keys()
	return err == nil
}

var errNoKeys = errors.New("no object store credentials found: set AWS_ACCESS_KEY_ID and " +
	"AWS_SECRET_ACCESS_KEY, or add them to ~/.aws/credentials")

// keyFile is a credentials.Provider that reads an AWS credentials file. It rereads the file after
// keyReloadInterval, so that a long-running process picks up rotated keys.
type keyFile struct {
	path string
	read time.Time
}

const keyReloadInterval = time.Minute

func (f *keyFile) IsExpired() bool { return time.Since(f.read) > keyReloadInterval }

func (f *keyFile) Retrieve() (credentials.Value, error) { return f.RetrieveWithCredContext(nil) }

func (f *keyFile) RetrieveWithCredContext(
	cc *credentials.CredContext) (v credentials.Value, err error) {
	info, err := os.Stat(f.path)
	if err != nil {
		return v, err
	}
	stat, ok := info.Sys().(*syscall.Stat_t)
	if tooOpen(info.Mode().Perm(), ok && stat.Uid == 0, isOnReadOnlyMount(f.path)) {
		return v, fmt.Errorf(
			"credentials file %s is accessible to other users; run chmod 600 %[1]s", f.path)
	}
	profile := cmp.Or(os.Getenv("AWS_PROFILE"), "default")
	v, err = (&credentials.FileAWSCredentials{Filename: f.path, Profile: profile}).
		RetrieveWithCredContext(cc)
	if err != nil || v.AccessKeyID == "" || v.SecretAccessKey == "" {
		// Omit err, because it may quote secrets from the file.
		return v, fmt.Errorf("%s has no access key for profile %q", f.path, profile)
	}
	f.read = time.Now()
	return v, nil
}

// tooOpen reports whether a key file with these permissions is refused. Kubernetes mounts secrets
// read-only and owned by root, with mode 0644 by default, and the process cannot change that.
func tooOpen(perm fs.FileMode, ownedByRoot, readOnlyMount bool) bool {
	switch {
	case readOnlyMount && ownedByRoot:
		return perm&0o022 != 0
	case ownedByRoot:
		return perm&0o037 != 0
	}
	return perm&0o077 != 0
}

func isOnReadOnlyMount(path string) bool {
	const readOnly = 1 // ST_RDONLY on Linux, MNT_RDONLY on macOS
	var stat syscall.Statfs_t
	return syscall.Statfs(path, &stat) == nil && stat.Flags&readOnly != 0
}
