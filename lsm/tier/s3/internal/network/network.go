// Package network opens the connections of package s3, both to object stores and to providers of
// credentials. It is separate so that package s3test can restrict them to loopback, also in the
// tests of other packages, without a switch in the API of package s3.
package network

import (
	"net"
	"time"
)

// Dial opens a connection. Only package s3test replaces it, before any test runs.
var Dial = (&net.Dialer{Timeout: 10 * time.Second}).DialContext
