//go:build fewpartitions

package ring

// With 64 partitions, simulations of membership changes run seven times as fast. The build tag is
// for tests only: such a build cannot read the data of a regular build.
const partitionBits = 6
