// Package smallfile reads the files that kvd needs as a whole, such as keys, certificates and
// settings. Their paths come from the user, who may by mistake name a database dump or a device
// without an end.
//
// The package is not part of the stable API.
package smallfile

import (
	"fmt"
	"io"
	"os"
)

// MaxBytes is far above the largest such file, a bundle of all public certificate authorities.
const MaxBytes = 16 << 20

// Read is [os.ReadFile] for a file of at most MaxBytes.
func Read(path string) ([]byte, error) { return ReadAtMost(path, MaxBytes) }

// ReadAtMost is [os.ReadFile] for a file of at most limit bytes. It counts what it reads, because
// a pipe or a device has no size. The error for a longer file is not an [os.PathError], which
// callers take for a file that may become readable.
func ReadAtMost(path string, limit int) ([]byte, error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer f.Close()

	content, err := io.ReadAll(io.LimitReader(f, int64(limit)+1))
	if len(content) > limit {
		return nil, fmt.Errorf("%s exceeds the limit of %d bytes; check that it is the right file",
			path, limit)
	}
	return content, err
}
