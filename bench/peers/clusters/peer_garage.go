package main

import (
	"cmp"
	"crypto/rand"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	v4 "github.com/aws/aws-sdk-go-v2/aws/signer/v4"

	"kvd/bench"

	"kvd/cmd/kvprove/testaddr"
)

const garageConfig = `metadata_dir = "%[1]s-meta"
data_dir = "%[1]s-data"
db_engine = "lmdb"
metadata_fsync = %[2]t
replication_factor = 3
rpc_secret = "%[3]s"
rpc_bind_addr = "%[4]s"
rpc_public_addr = "%[4]s"
[s3_api]
s3_region = "garage"
[k2v_api]
api_bind_addr = "%[5]s"
`

// randomHex returns n random bytes in hexadecimal.
func randomHex(n int) string {
	b := make([]byte, n)
	_, _ = rand.Read(b) // never fails
	return fmt.Sprintf("%x", b)
}

// startGarage starts three nodes with three replicas, and returns a client of the K2V API of the
// first. Reads and writes have a quorum of two.
func startGarage(g *group, syncs bool) (bench.Target, error) {
	garage := func(node string, args ...string) (string, error) {
		return output(g.ctx, g.dir, "garage", append([]string{"-c", node + ".toml"}, args...)...)
	}
	secret := randomHex(32)
	api := testaddr.Free()
	keys := aws.Credentials{AccessKeyID: "GK" + randomHex(12), SecretAccessKey: randomHex(32)}

	var setUp [][]string
	for i, node := range []string{"g1", "g2", "g3"} {
		addr := api
		if i > 0 {
			addr = testaddr.Free()
		}

		config := fmt.Sprintf(garageConfig, node, syncs, secret, testaddr.Free(), addr)
		err := os.WriteFile(filepath.Join(g.dir, node+".toml"), []byte(config), 0o600)
		if err != nil {
			return nil, err
		}

		cmd := g.command("garage", "-c", node+".toml", "server")
		cmd.Env = append(cmd.Env, "RUST_LOG=error") // by default it logs every request
		if _, err := g.start(node, cmd); err != nil {
			return nil, err
		}

		var name string
		err = retry(g.ctx, func() (err error) {
			_, err = garage(node, "status")
			var idErr error
			name, idErr = garage(node, "node", "id", "--quiet")
			return cmp.Or(err, idErr)
		})

		if err != nil {
			return nil, err
		}

		id, _, _ := strings.Cut(name, "@")
		if i > 0 {
			setUp = append(setUp, []string{"node", "connect", name})
		}
		setUp = append(setUp, []string{"layout", "assign", "-z", node, "-c", "1G", id})
	}

	for _, args := range append(setUp,
		[]string{"layout", "apply", "--version", "1"},
		[]string{"bucket", "create", "bench"},
		[]string{"key", "import", "--yes", keys.AccessKeyID, keys.SecretAccessKey},
		[]string{"bucket", "allow", "--read", "--write", "bench", "--key", keys.AccessKeyID},
	) {
		err := retry(g.ctx, func() error { _, err := garage("g1", args...); return err })
		if err != nil {
			return nil, err
		}
	}

	target := newHTTPTarget(g, "http://"+api+"/bench/%s?sort_key=v")
	signer := v4.NewSigner()
	target.sign = func(r *http.Request) error {
		const payload = "UNSIGNED-PAYLOAD"
		r.Header.Set("Accept", "application/octet-stream")
		r.Header.Set("X-Amz-Content-Sha256", payload)
		return signer.SignHTTP(g.ctx, keys, r, payload, "k2v", "garage", time.Now())
	}
	return target, retry(g.ctx, func() error { return target.Put([]byte("ready"), []byte("1")) })
}
