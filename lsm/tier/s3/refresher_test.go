package s3

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/minio/minio-go/v7/pkg/credentials"

	"kvd/lsm/tier"
)

// hourlyKeys issues numbered credentials that are valid for an hour. It hangs while isDown is set.
type hourlyKeys struct {
	attempts atomic.Int32
	isDown   atomic.Bool
}

func (h *hourlyKeys) credentials() *credentials.Credentials {
	fetch := func(ctx context.Context) (credentials.Value, error) {
		n := h.attempts.Add(1)
		if h.isDown.Load() {
			<-ctx.Done()
			return credentials.Value{}, ctx.Err()
		}
		return credentials.Value{AccessKeyID: fmt.Sprint(n), SecretAccessKey: "hush",
			Expiration: time.Now().Add(time.Hour), SignerType: credentials.SignatureV4}, nil
	}
	return credentials.New(&refresher{fetch: fetch})
}

func TestCredentialsAreRefreshed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var h hourlyKeys
		keys := h.credentials()
		check := func(after time.Duration, wantKey string, wantWait time.Duration, wantAttempts int32) {
			t.Helper()
			time.Sleep(after)
			start := time.Now()
			v, err := keys.GetWithContext(nil)
			synctest.Wait()
			if v.AccessKeyID != wantKey || (err != nil) != (wantKey == "") || time.Since(start) != wantWait ||
				h.attempts.Load() != wantAttempts {
				t.Fatalf("key %q after %v and %d attempts: %v", v.AccessKeyID, time.Since(start),
					h.attempts.Load(), err)
			}
		}
		check(0, "1", 0, 1)
		check(29*time.Minute, "1", 0, 1)
		check(2*time.Minute, "1", 0, 2) // the refresh runs in the background
		check(0, "2", 0, 2)

		h.isDown.Store(true) // the credentials stay in use, without delay, until just before they expire
		check(31*time.Minute, "2", 0, 3)
		check(fetchTimeout+time.Second, "2", 0, 3)
		check(27*time.Minute, "2", 0, 4)
		check(time.Minute, "", fetchTimeout, 5)
		check(0, "", 0, 5)

		h.isDown.Store(false)
		check(fetchPause, "6", 0, 6)
	})
}

// The store's clock decides whether a token has expired, and a role's sessions can be ended early.
func TestRejectedTokenIsRenewed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var h hourlyKeys
		s, err := open(Options{Bucket: "bucket", Endpoint: "http://127.0.0.1", Region: "r", Keys: h.credentials()},
			inProcess(func(r *http.Request) (int, io.Reader) {
				if signer(r) == "1" {
					return refusal(http.StatusBadRequest, "ExpiredToken", "")
				}
				return http.StatusNoContent, strings.NewReader("")
			}))
		if err != nil {
			t.Fatal(err)
		}
		if err := s.Delete(t.Context(), "x"); !errors.Is(err, tier.ErrAway) {
			t.Errorf("with the expired token: %v", err)
		}
		time.Sleep(fetchPause)
		if err := s.Delete(t.Context(), "x"); err != nil {
			t.Errorf("retry: %v", err)
		}
	})
}
