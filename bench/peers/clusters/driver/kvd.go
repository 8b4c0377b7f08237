package driver

import (
	"cmp"
	"context"
	"errors"
	"sync"

	"kvd/bench"
	"kvd/netquic"
	"kvd/replication/client"
	"kvd/replication/ring"
)

// PointTarget implements the methods of bench.Target and bench.Changer that no measurement uses.
type PointTarget struct{}

func (PointTarget) Scan([]byte, int, func(key, value []byte) bool) (int, error) {
	return 0, errors.ErrUnsupported
}
func (PointTarget) Add([]byte) error { return errors.ErrUnsupported }
func (PointTarget) Settle() error    { return nil }
func (PointTarget) Close() error     { return nil }

// Versions tracks the versions of the keys that conditional writes use, so that no condition fails.
type Versions struct {
	keys sync.Map // of *keyVersion
}

type keyVersion struct {
	mu      sync.Mutex
	version uint64
}

// Swap calls write with the current version of key, which is 0 at first, and records the version
// that write returns. Calls for the same key run one at a time.
func (v *Versions) Swap(key []byte, write func(version uint64) (uint64, error)) error {
	entry, ok := v.keys.Load(string(key))
	if !ok {
		entry, _ = v.keys.LoadOrStore(string(key), new(keyVersion))
	}
	k := entry.(*keyVersion)
	k.mu.Lock()
	defer k.mu.Unlock()
	version, err := write(k.version)
	if err == nil {
		k.version = version
	}
	return err
}

// target is a kvd cluster. It runs one job at a time.
type target struct {
	PointTarget
	client    *client.ClusterClient
	read      client.ReadOptions
	readFirst bool
	versions  Versions
	ledger    *bench.Ledger
}

// NewClient returns a client of the cluster.
func NewClient(c Config) *client.ClusterClient {
	return client.NewClusterClient(c.Addrs, c.dial, netquic.ErrInDoubt)
}

func (c Config) dial(addr string) (_ client.Caller, err error) {
	var o netquic.Options
	if c.Pin != "" && addr == c.Addrs[0] {
		o.Pin, err = netquic.ParsePin(c.Pin)
	} else {
		o.Authority, err = netquic.LoadAuthority(c.Authority)
	}
	if err != nil {
		return nil, err
	}
	return netquic.NewClient(cmp.Or(c.Direct[addr], addr), o)
}

func (t *target) run(ctx context.Context, job Job) (*bench.Result, error) {
	if job.Fill != nil {
		return nil, job.Fill.write(ctx, t.client)
	}

	t.readFirst = job.ReadFirst
	t.read = client.ReadOptions{}
	if job.ReadOne {
		t.read.Level = ring.Level(1)
	}

	spec := job.Spec()
	if job.Verify {
		if t.ledger == nil {
			t.ledger = bench.NewLedger(job.Keys, 1)
		}
		spec.Ledger = t.ledger
	}

	result, err := bench.Run(ctx, t, spec)
	if ctx.Err() != nil && err != nil && err.Error() == ctx.Err().Error() {
		err = nil // canceled, and no other error was joined to that
	}
	return result, err
}

func (t *target) Put(key, value []byte) error {
	_, err := t.client.Put(context.Background(), key, value, client.WriteOptions{})
	return err
}

func (t *target) Get(dst, key []byte) ([]byte, bool, error) {
	v, err := t.client.Get(context.Background(), key, t.read)
	if err != nil || len(v.All) == 0 {
		return dst, false, err
	}
	return append(dst, v.All[0]...), true, nil
}

func (t *target) Swap(key, value []byte) error {
	return t.versions.Swap(key, func(version uint64) (uint64, error) {
		w, err := t.client.PutIf(context.Background(), append([]byte("atomic/"), key...), value,
			client.IfVersion(version), client.WriteOptions{})
		return w.Version, err
	})
}

func (t *target) Close() error { return t.client.Close() }
