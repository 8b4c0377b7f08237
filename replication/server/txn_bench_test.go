package server

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"kvd/netquic"
	"kvd/replication/client"

	"kvd/cmd/kvprove/testaddr"
)

// BenchmarkTransaction compares an uncontended transaction that checks and writes two keys with a
// conditional put of one key. One client sends them to three nodes that use the loopback interface
// and sync to disk. Each iteration is a burst of each kind, so both meet the same machine load.
func BenchmarkTransaction(b *testing.B) {
	const burst = 32
	c, value := threeNodes(b), make([]byte, 100)
	versions := map[string]uint64{}
	put := func(tag int) error {
		key := fmt.Sprintf("atomic/{%d}k", tag)
		w, err := c.PutIf(b.Context(), []byte(key), value, client.IfVersion(versions[key]), client.WriteOptions{})
		versions[key] = w.Version
		return err
	}
	transact := func(tag int) error {
		var txn client.Txn
		for _, name := range "ab" {
			key := fmt.Appendf(nil, "atomic/{%d}%c", tag, name)
			txn.Checks = append(txn.Checks, client.Check{Key: key, If: client.IfVersion(versions[string(key)])})
			txn.Writes = append(txn.Writes, client.TxnWrite{Key: key, Value: value})
		}
		r, err := c.Transact(b.Context(), txn)
		for i, w := range r.Writes {
			versions[string(txn.Writes[i].Key)] = w.Version
		}
		return err
	}
	for _, tags := range []int{1, burst} {
		b.Run(fmt.Sprint("tags=", tags), func(b *testing.B) {
			measure := func(request func(tag int) error) time.Duration {
				start := time.Now()
				for i := range burst {
					if err := request(i % tags); err != nil {
						b.Fatal(err)
					}
				}
				return time.Since(start)
			}
			measure(put) // elects the partition leaders
			measure(transact)
			var puts, txns time.Duration
			for b.Loop() {
				puts += measure(put)
				txns += measure(transact)
			}
			b.ReportMetric(0, "ns/op")
			b.ReportMetric(float64(puts)/float64(b.N*burst), "ns/put")
			b.ReportMetric(float64(txns)/float64(b.N*burst), "ns/txn")
			b.ReportMetric(float64(txns)/float64(puts), "txn/put")
		})
	}
}

// threeNodes starts a cluster and returns a client of it.
func threeNodes(b *testing.B) *client.ClusterClient {
	tls := b.TempDir()
	_, err := netquic.CreateAuthority(tls)
	check(b, err)
	var list []string
	for i := range 3 {
		list = append(list, fmt.Sprintf("n%d=%s", i, testaddr.Free()))
	}
	var configs []Config
	for i := range list {
		configs = append(configs, Config{ID: fmt.Sprint("n", i), TLSDir: tls, Cluster: strings.Join(list, ",")})
	}
	return startTogether(b, configs)[2].Client()
}
