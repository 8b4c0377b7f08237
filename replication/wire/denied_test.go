package wire

import (
	"errors"
	"fmt"
	"io/fs"
	"testing"

	"kvd/replication/access"
)

// Released clients treat StatusFailed as a definite error, and a status that they do not know as an
// unknown outcome.
func TestRefusalsUseAReleasedStatus(t *testing.T) {
	for sentinel, want := range map[error]string{
		ErrUnauthenticated: "\x0c\x2bunauthenticated: authentication required: x",
		ErrDenied:          "\x0c\x1fforbidden: permission denied: x",
	} {
		sent := fmt.Errorf("%w: x", sentinel)
		resp := AppendOpWriteError(nil, sent)
		_, err := DecodeResponse(resp)
		if string(resp) != want || !errors.Is(err, sentinel) || err.Error() != sent.Error() {
			t.Errorf("%q decodes to %v", resp, err)
		}
	}
	if _, err := DecodeResponse(AppendError(nil, fs.ErrPermission)); errors.Is(err, ErrDenied) {
		t.Error("an error of the file system became ErrDenied")
	}
	if _, err := DecodeResponse(AppendWriteError(nil, access.ErrStale)); !errors.Is(err, ErrDraining) {
		t.Errorf("a stale policy is reported as %v", err)
	}
}
