package frontend

import (
	"slices"

	"kvd/replication/ring"
)

// maxSelectedBuckets bounds the memory of a Selection, because every key can have its own bucket.
const maxSelectedBuckets = 20

// Selection summarizes the keys that a range delete would delete.
type Selection struct {
	Keys int `json:"selected"`
	// Buckets has the first names in sorted order. The unnamed bucket is "".
	Buckets        []string `json:"buckets,omitempty"`
	HasMoreBuckets bool     `json:"more_buckets,omitempty"`
}

// Add counts a key. Keys may be added in any order.
func (s *Selection) Add(key []byte) {
	s.Keys++
	bucket := string(ring.BucketOf(key))
	if at, found := slices.BinarySearch(s.Buckets, bucket); !found {
		s.Buckets = slices.Insert(s.Buckets, at, bucket)
	}
	if len(s.Buckets) > maxSelectedBuckets {
		s.Buckets = s.Buckets[:maxSelectedBuckets]
		s.HasMoreBuckets = true
	}
}
