package s3_test

import (
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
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
