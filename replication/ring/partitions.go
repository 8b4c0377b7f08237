//go:build !fewpartitions

package ring

// partitionBits is the number of hash bits that select a partition; see [Partitions]. Tests can use
// the build tag fewpartitions to get a smaller value from partitions_few.go, which speeds up
// simulations.
const partitionBits = 10
