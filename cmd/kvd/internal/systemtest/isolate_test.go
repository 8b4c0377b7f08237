package systemtest

import "kvd/lsm/tier/s3/s3test"

// These tests run the go command, so they keep HOME.
func init() {
	s3test.HideCredentials()
	s3test.RestrictToLoopback()
}
