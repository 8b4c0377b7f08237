package s3

import (
	"io/fs"
	"time"

	"github.com/minio/minio-go/v7/pkg/credentials"
)

// keyFile is a credentials.Provider that reads an AWS credentials file. It rereads the file after
// keyReloadInterval, so that a long-running process picks up rotated keys.
type keyFile struct {
	path, profile string
	read          time.Time // when the file was last read
}

const keyReloadInterval = time.Minute

func (f *keyFile) IsExpired() bool { return time.Since(f.read) > keyReloadInterval }

func (f *keyFile) Retrieve() (credentials.Value, error) { return f.RetrieveWithCredContext(nil) }

func (f *keyFile) RetrieveWithCredContext(
	cc *credentials.CredContext) (v credentials.Value, err error) {
	if err := checkPrivate(f.path); err != nil {
		return v, err
	}

	p, err := readProfile(f.path, f.profile)
	v = p.inheritedKeys()
	if err == nil && v.AccessKeyID == "" {
		// minio-go runs credential_process and IAM Identity Center. It does not read the keys,
		// because it would end a secret at its first "#" or ";".
		provider := credentials.FileAWSCredentials{Filename: f.path, Profile: f.profile}
		v, err = provider.RetrieveWithCredContext(cc)
	}

	if err != nil || v.AccessKeyID == "" || v.SecretAccessKey == "" {
		// Omit err, because it may quote secrets from the file.
		return v, noAccessKey(f.path, f.profile)
	}
	f.read = time.Now()
	return v, nil
}

func noAccessKey(path, profile string) error {
	return safef("%s has no access key for profile %q", path, profile)
}

// tooOpen reports whether a key file with these permissions is refused. Normally only its owner may
// have access. If root owns it, the group may read it too. If it is also on a read-only mount, all
// users may read it: Kubernetes mounts secrets that way, with mode 0644 by default, and the process
// cannot change that.
func tooOpen(perm fs.FileMode, ownedByRoot, readOnlyMount bool) bool {
	switch {
	case readOnlyMount && ownedByRoot:
		return perm&0o022 != 0
	case ownedByRoot:
		return perm&0o037 != 0
	}
	return perm&0o077 != 0
}
