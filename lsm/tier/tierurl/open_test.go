package tierurl_test

import (
	"bytes"
	"context"
	"errors"
	"io"
	"math/rand/v2"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/johannesboyne/gofakes3"
	"github.com/johannesboyne/gofakes3/backend/s3mem"

	"kvd/lsm/tier"
	"kvd/lsm/tier/tierurl"
)

// bucketURL starts an in-process S3-compatible store with one bucket, and returns a URL in that bucket.
func bucketURL(t *testing.T) string {
	t.Helper()
	store := s3mem.New()
	if err := store.CreateBucket("bucket"); err != nil {
		t.Fatal(err)
	}
	server := httptest.NewServer(gofakes3.New(store).Server())
	t.Cleanup(server.Close)
	t.Setenv("AWS_ACCESS_KEY_ID", "id")
	t.Setenv("AWS_SECRET_ACCESS_KEY", "secret")
	return "s3://bucket/some/prefix?region=us-east-1&endpoint=" + server.URL
}

// Every store meets the contract of tier.Store.
func TestStores(t *testing.T) {
	for name, where := range map[string]string{
		"directory": "file:///" + strings.TrimPrefix(filepath.ToSlash(t.TempDir()), "/") + "/not/there/yet",
		"s3":        bucketURL(t),
	} {
		t.Run(name, func(t *testing.T) {
			s, err := tierurl.Open(where)
			if err != nil {
				t.Fatal(err)
			}
			t.Run("objects", func(t *testing.T) { testObjects(t, s) })
			t.Run("absent", func(t *testing.T) { testAbsent(t, s) })
			t.Run("list", func(t *testing.T) { testList(t, s) })
			t.Run("ended context", func(t *testing.T) { testEnded(t, s) })
			if err := s.Close(); err != nil {
				t.Fatal(err)
			}
		})
	}
}

func put(t *testing.T, s tier.Store, name string, data []byte) {
	t.Helper()
	if err := s.Put(t.Context(), name, bytes.NewReader(data), int64(len(data))); err != nil {
		t.Fatalf("Put %s: %v", name, err)
	}
}

// testObjects writes objects of many sizes and reads them back, whole and in random ranges.
func testObjects(t *testing.T, s tier.Store) {
	random := rand.New(rand.NewPCG(1, 2))
	for _, size := range []int{0, 1, 4095, 4096, 4097, 1 << 20} {
		data := make([]byte, size)
		for i := range data {
			data[i] = byte(random.Uint32())
		}
		name := "objects/of size/" + string(rune('ä'+size%7)) + "+&%20"
		put(t, s, name, data)
		if n, err := s.Size(t.Context(), name); err != nil || n != int64(size) {
			t.Fatalf("Size is %d (%v), not %d", n, err, size)
		}
		for range 5 {
			from := random.IntN(size + 1)
			part := make([]byte, random.IntN(size-from+1))
			if err := s.ReadAt(t.Context(), name, part, int64(from)); err != nil {
				t.Fatalf("ReadAt %d bytes from %d of %d: %v", len(part), from, size, err)
			}
			if !bytes.Equal(part, data[from:from+len(part)]) {
				t.Fatalf("ReadAt %d bytes from %d of %d: other bytes", len(part), from, size)
			}
		}
		for _, from := range []int{max(size-1, 0), size, size + 9} {
			err := s.ReadAt(t.Context(), name, make([]byte, 2), int64(from))
			if !errors.Is(err, io.ErrUnexpectedEOF) {
				t.Fatalf("ReadAt beyond the end of %d bytes, from %d: %v", size, from, err)
			}
		}
		if err := s.Delete(t.Context(), name); err != nil {
			t.Fatal(err)
		}
	}
}

func testAbsent(t *testing.T, s tier.Store) {
	if _, err := s.Size(t.Context(), "no/such"); !errors.Is(err, tier.ErrNotFound) {
		t.Errorf("Size: %v", err)
	}
	err := s.ReadAt(t.Context(), "no/such", make([]byte, 1), 0)
	if !errors.Is(err, tier.ErrNotFound) || errors.Is(err, tier.ErrAway) {
		t.Errorf("ReadAt: %v", err)
	}
	if err := s.Delete(t.Context(), "no/such"); err != nil {
		t.Errorf("Delete: %v", err)
	}
}

// testList checks that objects are listed in the order of their full names, with the slash as an ordinary byte.
func testList(t *testing.T, s tier.Store) {
	names := []string{"l/a-b", "l/a.b/c", "l/a/b", "l/a/b/c1", "l/a0", "l/b", "m"}
	names = slices.DeleteFunc(names, func(n string) bool { return n == "l/a/b" }) // cannot be a file and a directory
	for _, i := range rand.New(rand.NewPCG(3, 4)).Perm(len(names)) {
		put(t, s, names[i], []byte(names[i]))
	}
	for _, prefix := range []string{"", "l", "l/", "l/a", "l/a/", "l/a/b/c", "m", "n", "l/a/b/c1/d"} {
		var want, got []string
		for _, name := range names {
			if strings.HasPrefix(name, prefix) {
				want = append(want, name)
			}
		}
		for o, err := range s.List(t.Context(), prefix) {
			if err != nil {
				t.Fatal(err)
			}
			if o.Size != int64(len(o.Name)) || time.Since(o.Written).Abs() > time.Hour {
				t.Errorf("%+v", o)
			}
			got = append(got, o.Name)
		}
		if !slices.Equal(got, want) {
			t.Errorf("List %q: %q, want %q", prefix, got, want)
		}
	}
	for range s.List(t.Context(), "") {
		break // the iterator must stop here
	}
}

// testEnded checks that a cancelled request is not reported as a condition of the store.
func testEnded(t *testing.T, s tier.Store) {
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	data := bytes.NewReader([]byte("data"))
	if err := s.Put(ctx, "ended", data, 4); !errors.Is(err, context.Canceled) || errors.Is(err, tier.ErrAway) {
		t.Errorf("Put: %v", err)
	}
	var last error
	for _, err := range s.List(ctx, "") {
		last = err
	}
	if !errors.Is(last, context.Canceled) {
		t.Errorf("a list that was given up ends with %v", last)
	}
}

// The error for each invalid URL names the problem and quotes no secret.
func TestInvalidURLs(t *testing.T) {
	for where, want := range map[string]string{
		"bucket/prefix":                      "must be s3://BUCKET/PREFIX",
		"s3://ab/prefix":                     "cannot be shorter",
		"s3:///prefix":                       "has no bucket",
		"file://mnt/big":                     "three slashes",
		"gs://bucket":                        "unsupported object store scheme gs://",
		"s3://id:hush@bucket/prefix":         "must not contain credentials",
		"s3://bucket?secret=hush":            "unknown option secret=",
		"s3://id:hush%zz@bucket":             "cannot parse the object store URL",
		"s3://bucket?endpoint=http://h/hush": "object store endpoint must be",
		"s3://bucket?endpoint=hush:hush@h":   "object store endpoint must be",
		"s3://bucket?endpoint=http://h?hush": "object store endpoint must be",
	} {
		t.Setenv("AWS_ACCESS_KEY_ID", "id")
		t.Setenv("AWS_SECRET_ACCESS_KEY", "secret")
		_, err := tierurl.Open(where)
		if err == nil || !strings.Contains(err.Error(), want) || strings.Contains(err.Error(), "hush") {
			t.Errorf("%s: %v", where, err)
		}
		if checked := tierurl.Check(where); checked == nil || checked.Error() != err.Error() {
			t.Errorf("%s: before it is opened: %v", where, checked)
		}
	}
}

// Without keys in the environment, the credentials file is used, unless other users can read it.
func TestKeys(t *testing.T) {
	where := bucketURL(t)
	file := filepath.Join(t.TempDir(), "credentials")
	t.Setenv("AWS_SHARED_CREDENTIALS_FILE", file)
	t.Setenv("AWS_PROFILE", "backups")
	open := func() error {
		s, err := tierurl.Open(where)
		if err == nil {
			put(t, s, "with keys", []byte("x"))
			err = s.Close()
		}
		return err
	}
	wrong := func(want string) {
		t.Helper()
		if err := open(); err == nil || !strings.Contains(err.Error(), want) || strings.Contains(err.Error(), "hush") {
			t.Errorf("%v, want: %s", err, want)
		}
	}
	t.Setenv("AWS_SECRET_ACCESS_KEY", "")
	wrong("incomplete object store credentials")
	t.Setenv("AWS_ACCESS_KEY_ID", "")
	wrong(`has no access key for profile "backups"`) // a missing file counts as empty
	text := "[default]\n[backups]\naws_access_key_id = id\naws_secret_access_key = hush\n"
	if err := os.WriteFile(file, []byte(text), 0o644); err != nil {
		t.Fatal(err)
	}
	if err := os.Chmod(file, 0o644); err != nil { // the umask has removed permissions
		t.Fatal(err)
	}
	wrong("chmod 600")
	if err := os.Chmod(file, 0o600); err != nil {
		t.Fatal(err)
	}
	if err := open(); err != nil {
		t.Error(err)
	}
	t.Setenv("AWS_PROFILE", "another")
	wrong(`no access key for profile "another"`)
}
