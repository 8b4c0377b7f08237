package redis

import (
	"testing"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/replication/client"
)

// TestMemcachedFlagsArePreserved checks that Redis commands keep the flags by which a memcached
// client recognizes a number.
func TestMemcachedFlagsArePreserved(t *testing.T) { eachWay(t, testFlags) }

func testFlags(t *testing.T, d *Server) {
	const flags = 2
	if _, err := d.o.Store.Put(t.Context(), []byte("atomic/n"), frontend.Text([]byte("41"), flags),
		client.WriteOptions{}); err != nil {
		t.Fatal(err)
	}
	story(t, dial(t, d), `
		INCR n => :42
		APPEND n 0 => :3
		SETRANGE n 0 1 => :3
		INCRBYFLOAT n 1 => "121"
		GET n => "121"`)
	v, err := d.o.Store.Get(t.Context(), []byte("atomic/n"), client.ReadOptions{})
	if err != nil || len(v.All) != 1 {
		t.Fatalf("%q, %v", v.All, err)
	}
	if _, got, s := frontend.TypeOf(v.All[0]); got != flags || string(s) != "121" {
		t.Errorf("%q has the flags %d", s, got)
	}
}
