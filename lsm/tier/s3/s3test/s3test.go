// Package s3test keeps tests away from real object stores and from the credentials of the machine.
// It is for test binaries that link package s3, which could otherwise sign requests with the keys
// of a developer, or ask the metadata service of a CI machine for its role. The package is not part
// of the stable API.
//
//	func init() { s3test.Isolate() }
package s3test

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"os"
	"strings"

	"kvd/lsm/tier/s3/internal/network"
)

// Isolate calls [HideCredentials] and [RestrictToLoopback], and unsets HOME. Call it before any
// test runs.
func Isolate() {
	HideCredentials()
	RestrictToLoopback()
	must(os.Unsetenv("HOME"))
}

// HideCredentials leaves this process and its children without a source of AWS credentials. It
// keeps HOME, which the go command needs, and replaces the AWS files with empty ones instead.
func HideCredentials() {
	for _, variable := range os.Environ() {
		name, _, _ := strings.Cut(variable, "=")
		if strings.HasPrefix(name, "AWS_") || name == "KVD_AWS_CREDENTIALS" {
			must(os.Unsetenv(name))
		}
	}
	must(os.Setenv("AWS_SHARED_CREDENTIALS_FILE", os.DevNull))
	must(os.Setenv("AWS_CONFIG_FILE", os.DevNull))
	must(os.Setenv("AWS_EC2_METADATA_DISABLED", "true"))
}

// RestrictToLoopback makes package s3 refuse every connection that is not to a loopback IP address,
// before it looks up a name or sends a packet. It turns proxies off for the same reason: one on
// loopback would forward a request anywhere.
func RestrictToLoopback() {
	must(os.Setenv("NO_PROXY", "*"))
	dial := network.Dial
	network.Dial = func(ctx context.Context, protocol, address string) (net.Conn, error) {
		if !isLoopback(address) {
			return nil, &net.OpError{Op: "dial", Net: protocol,
				Err: fmt.Errorf("a test may connect only to loopback, not to %s", address)}
		}
		return dial(ctx, protocol, address)
	}
}

func isLoopback(address string) bool {
	at, err := netip.ParseAddrPort(address)
	return err == nil && at.Addr().IsLoopback()
}

func must(err error) {
	if err != nil {
		panic(err)
	}
}
