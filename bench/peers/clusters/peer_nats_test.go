package main

import (
	"os/exec"
	"strings"
	"testing"
	"time"
)

func TestNATSServesEachRequestType(t *testing.T) {
	if _, err := exec.LookPath("nats-server"); err != nil {
		t.Skip("nats-server is not installed")
	}
	s := &session{progress: t.Output(), began: time.Now(), settings: settings{keys: 100,
		window: 100 * time.Millisecond, callers: []int{4}, requests: []string{"put", "cas", "get"}}}
	if err := measureRequests(t.Context(), &turn{session: s, subject: subject{name: "nats"}}); err != nil {
		t.Fatal(err)
	}
	for _, name := range s.requests {
		what := requestTypes[name].title + ", nodes: 3, callers: 4"
		if rate := median(s.table.values[cell{row{what, "kops/s"}, "nats"}]); !(rate > 0) {
			t.Errorf("%s: got %v kops/s", what, rate)
		}
	}
	if len(s.table.warnings) > 0 {
		t.Error(strings.Join(s.table.warnings, "\n"))
	}
}
