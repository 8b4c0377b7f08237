package s3_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/http/httptest"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/johannesboyne/gofakes3"
	"github.com/johannesboyne/gofakes3/backend/s3mem"
	"github.com/minio/minio-go/v7/pkg/credentials"

	"kvd/cmd/kvprove/testform"
	"kvd/lsm/tier"
	"kvd/lsm/tier/s3"
)

// open returns a store whose requests pass through respond, which may handle a request itself or forward it to next.
func open(t *testing.T, respond func(w http.ResponseWriter, r *http.Request, next http.Handler)) *s3.Store {
	t.Helper()
	memory := s3mem.New()
	if err := memory.CreateBucket("bucket"); err != nil {
		t.Fatal(err)
	}
	next := gofakes3.New(memory).Server()
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		respond(w, r, next)
	}))
	t.Cleanup(server.Close)
	s, err := s3.Open(s3.Options{Bucket: "bucket", Prefix: "p", Endpoint: server.URL, Region: "r",
		Keys: credentials.NewStaticV4("id", "hush", "")})
	if err != nil {
		t.Fatal(err)
	}
	return s
}

// everything concurrently calls each method that can fail, and returns the errors by method name.
func everything(t *testing.T, s tier.Store) map[string]error {
	calls := map[string]func() error{
		"Put":    func() error { return s.Put(t.Context(), "name", strings.NewReader("data"), 4) },
		"ReadAt": func() error { return s.ReadAt(t.Context(), "name", make([]byte, 4), 0) },
		"Delete": func() error { return s.Delete(t.Context(), "name") },
		"Size": func() error {
			_, err := s.Size(t.Context(), "name")
			return err
		},
		"List": func() (last error) {
			for _, err := range s.List(t.Context(), "") {
				last = err
			}
			return last
		},
	}
	var mu sync.Mutex
	var wg sync.WaitGroup
	got := map[string]error{}
	for method, call := range calls {
		wg.Go(func() {
			err := call()
			mu.Lock()
			defer mu.Unlock()
			got[method] = err
		})
	}
	wg.Wait()
	return got
}

// A rejected request produces a readable message. It is reported neither as a missing object nor as an unavailable
// store.
func TestRejectedRequests(t *testing.T) {
	testform.Slow(t)
	for code, want := range map[string]string{
		"NoSuchBucket":          "no such bucket; create it",
		"SignatureDoesNotMatch": "AWS_SECRET_ACCESS_KEY",
		"InvalidAccessKeyId":    "AWS_ACCESS_KEY_ID",
		"AccessDenied":          "access denied; check the permissions",
		"ExpiredToken":          "has expired; obtain new credentials",
		"SomethingElse":         "the object store rejected the request: in its words (SomethingElse)",
	} {
		s := open(t, func(w http.ResponseWriter, _ *http.Request, _ http.Handler) {
			w.WriteHeader(map[bool]int{true: 404, false: 403}[code == "NoSuchBucket"])
			fmt.Fprintf(w, "<Error><Code>%s</Code><Message>in its words</Message></Error>", code)
		})
		for method, err := range everything(t, s) {
			if err == nil || !strings.Contains(err.Error(), want) || strings.Contains(err.Error(), "hush") ||
				errors.Is(err, tier.ErrAway) || errors.Is(err, tier.ErrNotFound) {
				t.Errorf("%s, %s: %v", code, method, err)
			}
		}
	}
}

// A store that is busy, truncates its responses or is unreachable is reported as unavailable, so that callers retry.
func TestUnavailableStore(t *testing.T) {
	silent := open(t, func(http.ResponseWriter, *http.Request, http.Handler) {
		panic(http.ErrAbortHandler)
	})
	busy := open(t, func(w http.ResponseWriter, _ *http.Request, _ http.Handler) {
		w.WriteHeader(http.StatusServiceUnavailable)
		io.WriteString(w, "<html>Try again</html>")
	})
	for name, s := range map[string]*s3.Store{"silent": silent, "busy": busy} {
		t.Run(name, func(t *testing.T) {
			t.Parallel() // each request is tried for some seconds
			for method, err := range everything(t, s) {
				if !errors.Is(err, tier.ErrAway) || errors.Is(err, tier.ErrNotFound) {
					t.Errorf("%s: %v", method, err)
				}
			}
		})
	}
}

// A truncated response is not mistaken for a short object.
func TestTruncatedResponse(t *testing.T) {
	breaks := false
	s := open(t, func(w http.ResponseWriter, r *http.Request, next http.Handler) {
		if !breaks {
			next.ServeHTTP(w, r)
			return
		}
		recorded := httptest.NewRecorder()
		next.ServeHTTP(recorded, r)
		for name, values := range recorded.Header() {
			w.Header()[name] = values
		}
		w.Header().Set("Content-Length", strconv.Itoa(recorded.Body.Len()))
		w.WriteHeader(recorded.Code)
		w.Write(recorded.Body.Bytes()[:recorded.Body.Len()/2])
		w.(http.Flusher).Flush()
		panic(http.ErrAbortHandler)
	})
	data := bytes.Repeat([]byte("data"), 100)
	if err := s.Put(t.Context(), "name", bytes.NewReader(data), int64(len(data))); err != nil {
		t.Fatal(err)
	}
	breaks = true
	if err := s.ReadAt(t.Context(), "name", make([]byte, 50), 10); !errors.Is(err, tier.ErrAway) {
		t.Errorf("ReadAt: %v", err)
	}
}

// Some stores report success after storing different data. One of them stores the signatures of a chunked upload as
// data.
func TestUploadsAreVerified(t *testing.T) {
	sent := strings.Repeat("data", 100)
	for name, kept := range map[string]string{
		"with signatures": "190;chunk-signature=0123\r\n" + sent + "\r\n0;chunk-signature=4567\r\n\r\n",
		"shorter":         sent[1:],
		"other bytes":     strings.ToUpper(sent),
		"nothing":         "",
	} {
		s := open(t, func(w http.ResponseWriter, r *http.Request, next http.Handler) {
			if r.Method == http.MethodPut {
				io.Copy(io.Discard, r.Body)
				put := httptest.NewRequest(http.MethodPut, r.URL.Path, strings.NewReader(kept))
				put.Header.Set("Content-Length", strconv.Itoa(len(kept)))
				next.ServeHTTP(w, put)
				return
			}
			next.ServeHTTP(w, r)
		})
		err := s.Put(t.Context(), "name", strings.NewReader(sent), int64(len(sent)))
		if err == nil || !strings.Contains(err.Error(), "upload verification failed") {
			t.Errorf("%s: %v", name, err)
		}
	}
}

// A caller with a deadline gets ErrAway by that deadline, whether the response never starts or never ends.
func TestHungRequestHonorsDeadline(t *testing.T) {
	for name, begins := range map[string]bool{"no answer": false, "half an answer": true} {
		hangs := false
		s := open(t, func(w http.ResponseWriter, r *http.Request, next http.Handler) {
			recorded := httptest.NewRecorder()
			next.ServeHTTP(recorded, r)
			body := recorded.Body.Bytes()
			maps.Copy(w.Header(), recorded.Header())
			if !hangs || begins {
				w.Header().Set("Content-Length", strconv.Itoa(len(body)))
				w.WriteHeader(recorded.Code)
			}
			if !hangs {
				w.Write(body)
				return
			}
			if begins {
				w.Write(body[:len(body)/2])
				w.(http.Flusher).Flush()
			}
			<-r.Context().Done()
		})
		if err := s.Put(t.Context(), "name", strings.NewReader("data"), 4); err != nil {
			t.Fatal(err)
		}
		hangs = true
		ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
		err := s.ReadAt(ctx, "name", make([]byte, 4), 0)
		cancel()
		if !errors.Is(err, tier.ErrAway) {
			t.Errorf("%s: %v", name, err)
		}
	}
}
