//go:build !fewpartitions

package ring

// partitionBits is the number of hash bits that select a partition; see [Partitions].
const partitionBits = 10
