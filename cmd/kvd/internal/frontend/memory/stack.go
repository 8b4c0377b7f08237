package memory

// The frames for GrowStack. The runtime rounds a stack up to a power of two.
type (
	RequestFrame [10 << 10]byte // 16 KiB for a request to the store, or a native transaction
	LeaderFrame  [20 << 10]byte // 32 KiB for the commands of a hash tag at their leader
)

// GrowStack grows the stack of a new goroutine to the size that it will need. The runtime adjusts
// every frame when it grows a stack, so doing that deep inside the store costs more than the rest
// of a write. The index and the result only keep the compiler from removing the frame.
//
//go:noinline
func GrowStack[Frame RequestFrame | LeaderFrame](i int) byte {
	var frame Frame
	return frame[i]
}
