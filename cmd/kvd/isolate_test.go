package main

import (
	"os"
	"path/filepath"
	"strings"

	"kvd/lsm/tier/s3/s3test"
)

// The test binary also runs as the kvd of the scripts. It then inherits only what its script has set.
func init() {
	if strings.TrimSuffix(filepath.Base(os.Args[0]), ".exe") == "kvd" {
		s3test.RestrictToLoopback()
	} else {
		s3test.Isolate()
	}
}
