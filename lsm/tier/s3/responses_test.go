package s3_test

import (
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"strings"
	"sync"
	"testing"

	"kvd/lsm/tier"
)

func TestEmptyObjectHasAContentLength(t *testing.T) {
	t.Parallel()
	s := open(t, func(w http.ResponseWriter, r *http.Request, next http.Handler) {
		if r.Method == http.MethodPut && r.ContentLength < 0 {
			w.WriteHeader(http.StatusLengthRequired)
			return
		}
		next.ServeHTTP(w, r)
	})
	if err := s.Put(t.Context(), "name", strings.NewReader(""), 0); err != nil {
		t.Error(err)
	}
}

func TestArchivedObjectsAreReported(t *testing.T) {
	t.Parallel()
	classes := map[string]bool{"GLACIER": true, "DEEP_ARCHIVE": true, "GLACIER_IR": false, "ARCHIVE": false, "": false}
	s := open(t, func(w http.ResponseWriter, r *http.Request, _ http.Handler) {
		if !r.URL.Query().Has("list-type") {
			w.WriteHeader(http.StatusForbidden)
			io.WriteString(w, "<Error><Code>InvalidObjectState</Code></Error>")
			return
		}
		io.WriteString(w, "<ListBucketResult>")
		for class := range classes {
			fmt.Fprintf(w, "<Contents><Key>p/%s</Key><StorageClass>%[1]s</StorageClass></Contents>", class)
		}
		io.WriteString(w, "</ListBucketResult>")
	})
	for o, err := range s.List(t.Context(), "") {
		if err != nil || o.Archived != classes[o.Name] {
			t.Errorf("%+v, %v", o, err)
		}
	}
	if _, err := s.Size(t.Context(), "GLACIER"); !errors.Is(err, tier.ErrArchived) {
		t.Error(err)
	}
}

func TestUploadsReuseConnections(t *testing.T) {
	t.Parallel()
	var clients sync.Map
	s := open(t, func(w http.ResponseWriter, r *http.Request, next http.Handler) {
		clients.Store(r.RemoteAddr, true)
		next.ServeHTTP(w, r)
	})
	for i := range 20 {
		if err := s.Put(t.Context(), fmt.Sprint(i), strings.NewReader("data"), 4); err != nil {
			t.Fatal(err)
		}
	}
	if n := len(maps.Collect(clients.Range)); n > 10 {
		t.Errorf("20 uploads opened %d connections", n)
	}
}

// A store that ignores the range sends the whole object, which Size must not wait for.
func TestSizeDoesNotDownloadTheObject(t *testing.T) {
	t.Parallel()
	s := open(t, func(w http.ResponseWriter, r *http.Request, _ http.Handler) {
		w.Header().Set("Content-Length", "1000000")
		w.Header().Set("Last-Modified", "Mon, 02 Jan 2006 15:04:05 GMT")
		w.Header().Set("ETag", `"1"`)
		w.Write(make([]byte, 100_000))
		<-r.Context().Done()
	})
	if size, err := s.Size(t.Context(), "name"); size != 1_000_000 || err != nil {
		t.Error(size, err)
	}
}
