package s3test

import "testing"

// This test only parses addresses.
func TestOnlyLoopbackAddressesPass(t *testing.T) {
	for address, want := range map[string]bool{
		"127.0.0.1:80": true, "[::1]:80": true,
		"192.0.2.1:80": false, "[2001:db8::1]:80": false, "store.invalid:443": false, "127.0.0.1.invalid:80": false,
	} {
		if isLoopback(address) != want {
			t.Errorf("%s: want %v", address, want)
		}
	}
}
