package ring

import (
	"bytes"
	"fmt"
	"testing"
)

func TestCompanionIsInThePartitionAndBucketOfItsKey(t *testing.T) {
	for _, prefix := range []string{"", "atomic/", "atomic/db1:", "a{b}/", "a{/", "a{}/", "a}/"} {
		for i := range 10 {
			key := fmt.Appendf([]byte(prefix), []string{"key%d", "{tag%d}key"}[i%2], i)
			c := Companion([]byte(prefix), key, key[len(prefix):])
			if PartitionOf(c) != PartitionOf(key) || !bytes.Equal(BucketOf(c), BucketOf(key)) ||
				!IsCompanion(c) || IsCompanion(key) {
				t.Errorf("the companion of %q is %q", key, c)
			}
		}
	}
}

// Companion keys are stored, so the number of a partition must never change.
func TestCompanionHasTheSmallestNumber(t *testing.T) {
	key, n := []byte("atomic/cart"), 0
	for PartitionOf(fmt.Append(nil, n)) != PartitionOf(key) {
		n++
	}
	got, want := Companion([]byte("atomic/"), key, []byte("x")), fmt.Sprintf("atomic/\x00kvd\x00{%d}x", n)
	if string(got) != want {
		t.Errorf("got %q, want %q", got, want)
	}
}
