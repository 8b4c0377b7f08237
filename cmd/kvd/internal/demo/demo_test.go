package demo

import (
	"strings"
	"testing"
	"time"
)

func TestConclusionDoesNotHideRejectedWrites(t *testing.T) {
	if got := conclusion(0, time.Second); !strings.HasPrefix(got, "All checks passed") {
		t.Errorf("without rejections: %s", got)
	}
	if got := conclusion(30, time.Second); strings.Contains(got, "passed") || !strings.Contains(got, "rejected 30") {
		t.Errorf("with rejections: %s", got)
	}
}
