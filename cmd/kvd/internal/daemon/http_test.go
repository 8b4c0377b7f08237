package daemon

import (
	"fmt"
	"testing"

	"kvd/cmd/kvd/internal/cli"
	"kvd/replication/server"
)

// The default HTTP ports of nodes on one machine do not collide, and never bypass client
// certificates.
func TestHTTPAddress(t *testing.T) {
	type place struct {
		addr      string
		encrypted bool
	}
	for name, test := range map[string]struct {
		s    serveSettings
		port int
		want place
	}{
		"standalone": {serveSettings{Config: server.Config{Listen: cli.DefaultListen}}, 7400,
			place{DefaultHTTP, false}},
		"secure member": {serveSettings{Config: server.Config{Listen: ":7400", Secure: true}, isMember: true}, 7400,
			place{DefaultHTTP, true}},
		"other port": {serveSettings{Config: server.Config{Listen: "127.0.0.1:7411"}}, 7411,
			place{"127.0.0.1:7491", false}},
		"offset out of range": {serveSettings{Config: server.Config{Listen: "127.0.0.1:65500"}}, 65500,
			place{"127.0.0.1:0", false}},
		"any client": {serveSettings{Config: server.Config{Listen: ":7400", InsecureAnyClient: true}}, 7400,
			place{DefaultHTTP, false}},
		"in a cluster on this machine": {serveSettings{Config: server.Config{Listen: cli.DefaultListen},
			isMember: true}, 7400, place{DefaultHTTP, false}},
		"in a cluster with certificates": {serveSettings{Config: server.Config{Listen: ":7400"}, isMember: true}, 7400,
			place{"off", false}},
		"member, loopback": {serveSettings{Config: server.Config{Listen: ":7400"}, isMember: true,
			http: httpSettings{addr: "127.0.0.1:80", isSet: true}}, 7400, place{"127.0.0.1:80", false}},
		"member, external": {serveSettings{Config: server.Config{Listen: ":7400"}, isMember: true,
			http: httpSettings{addr: ":443", isSet: true}}, 7400, place{":443", true}},
		"off": {serveSettings{Config: server.Config{Listen: ":7400"}, isMember: true,
			http: httpSettings{addr: "off", isSet: true}}, 7400, place{"off", false}},
	} {
		addr, encrypted := test.s.httpAddress(fmt.Sprintf("127.0.0.1:%d", test.port))
		if got := (place{addr, encrypted}); got != test.want {
			t.Errorf("%s: %+v, want %+v", name, got, test.want)
		}
	}
}
