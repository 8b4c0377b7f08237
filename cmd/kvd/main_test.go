package main

import (
	"strings"
	"testing"
)

func TestServes(t *testing.T) {
	for line, want := range map[string]bool{
		"": true, "serve": true, "serve --data d": true, "--data d": true, "-o json": true,
		"get k": false, "demo": false, "put serve v": false,
	} {
		if got := mayRunNode(strings.Fields(line)); got != want {
			t.Errorf("kvd %s: serves is %v", line, got)
		}
	}
}
