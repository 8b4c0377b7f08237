package status

import (
	"fmt"
	"strings"
	"testing"
	"time"
)

func TestCertificateIssues(t *testing.T) {
	now := time.Now()
	for _, c := range []struct {
		left time.Duration
		want string
	}{
		{10 * 365 * 24 * time.Hour, ""},
		{renewalNotice - time.Hour, "expires in 29 days"},
		{25 * time.Hour, "expires in 1 day:"},
		{-time.Hour, "has expired"},
	} {
		got := fmt.Sprint(certificateIssues("n1", now.Add(c.left), now))
		if !strings.Contains(got, c.want) || (got == "[]") != (c.want == "") {
			t.Errorf("%v before its end: %q", c.left, got)
		}
	}
	if got := certificateIssues("n1", time.Time{}, now); got != nil {
		t.Errorf("without an end: %v", got)
	}
}
