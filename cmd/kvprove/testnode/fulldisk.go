package testnode

import (
	"bytes"
	"context"
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/replication/access"
	"kvd/replication/client"
	"kvd/replication/ring"
)

// SmallDisk returns the options of an engine on a disk that is quickly filled.
func SmallDisk() lsm.Options {
	disk := vfs.NewMem()
	disk.SetCapacity(24 << 20)
	return lsm.Options{FS: disk, MemtableBytes: 1 << 20, RejectWhenStalled: true, Ballast: true}
}

// UntilAccepted repeats a request while it fails.
func UntilAccepted(t *testing.T, what string, request func(ctx context.Context) error) {
	t.Helper()
	for end := time.Now().Add(HangTimeout / 5); ; time.Sleep(50 * time.Millisecond) {
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		err := request(ctx)
		cancel()
		if err == nil {
			return
		}
		if time.Now().After(end) {
			t.Fatalf("%s: %v", what, err)
		}
	}
}

// SetBucket sets the rule of a bucket.
func SetBucket(t *testing.T, c *client.ClusterClient, name, rule string) {
	t.Helper()
	UntilAccepted(t, "setting the rule of "+name, func(ctx context.Context) error {
		change := ring.Change{Do: ring.Bucket, Bucket: name, Rule: rule}
		_, err := c.MembersOrSelf(ctx, &change, false)
		return err
	})
}

// FillAndEmpty fills the disks through c with keys of all bucket types, deletes half of the keys in
// all the ways that there are, and writes again. whileFull runs before the deletes.
func FillAndEmpty(t *testing.T, c *client.ClusterClient, isFull func() bool, whileFull func()) {
	ctx, value := t.Context(), make([]byte, 50_000)
	rand.NewChaCha8([32]byte{}).Read(value)
	SetBucket(t, c, "lww", "lww")
	SetBucket(t, c, "atomic", "linearizable")
	keyOf := func(i int) []byte {
		return fmt.Appendf(nil, "%s/{%d}%d", []string{"s", "lww", "atomic"}[i%3], i/12, i)
	}
	var written []int
	for i, refused := 0, 0; refused < 6 || !isFull(); i++ {
		ctx, cancel := context.WithTimeout(ctx, 500*time.Millisecond)
		if _, err := c.Put(ctx, keyOf(i), value, client.WriteOptions{}); err == nil {
			written = append(written, i)
		} else if refused++; refused > 500 {
			t.Fatalf("the disks are not full: %v", err)
		}
		cancel()
	}
	whileFull()
	SetBucket(t, c, "other", "lww")
	_, err := c.Users().Add(ctx, access.NewUser{Name: "operator", Admin: true})
	if err != nil {
		t.Fatalf("adding a user: %v", err)
	}
	deleted := map[int]bool{}
	for _, i := range written[:len(written)/2] {
		key, other := keyOf(i), keyOf(i+3)
		switch isAtomic, isPair := i%3 == 2, i%12 < 3; {
		case isAtomic && isPair:
			_, err = c.Transact(ctx, client.Txn{
				Writes: []client.TxnWrite{{Key: key, Delete: true}, {Key: other, Delete: true}}})
			deleted[i+3] = true
		case isPair:
			var b lsm.Batch
			b.Delete(key)
			b.Delete(other)
			_, err = c.Apply(ctx, &b, client.WriteOptions{})
			deleted[i+3] = true
		case isAtomic && !deleted[i]:
			if _, err = c.PutIf(ctx, key, value[:10], client.IfPresent,
				client.WriteOptions{TTL: time.Hour}); err == nil {
				err = c.DeleteIf(ctx, key, client.IfValue(value[:10]))
			}
		default:
			_, err = c.Delete(ctx, key, client.WriteOptions{})
		}
		if err != nil {
			t.Fatalf("deleting %s: %v", key, err)
		}
		deleted[i] = true
	}
	for i := range 30 { // an eighth of the deleted data or more
		UntilAccepted(t, "writing after the deletes", func(ctx context.Context) error {
			_, err := c.Put(ctx, keyOf(9000+i), value, client.WriteOptions{})
			return err
		})
	}
	for _, i := range written {
		v, err := c.Get(ctx, keyOf(i), client.ReadOptions{})
		if err != nil || deleted[i] != (len(v.All) == 0) ||
			!deleted[i] && !bytes.Equal(v.All[0], value) {
			t.Fatalf("%s has %d values, %v; deleted: %v", keyOf(i), len(v.All), err, deleted[i])
		}
	}
}
