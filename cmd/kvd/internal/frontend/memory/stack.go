package memory

// The sizes that the stack of a goroutine reaches.
const (
	RequestStackBytes = 16 << 10 // for a request to the store, or a native transaction
	LeaderStackBytes  = 32 << 10 // for the commands of a hash tag at their partition leader
)

// GrowStack grows the stack of a new goroutine to one of these sizes. The runtime adjusts every
// frame when it grows a stack, so doing that deep inside the store costs more than the rest of a
// write. The result only keeps the compiler from removing the frame.
//
//go:noinline
func GrowStack(size int) byte {
	var frame [RequestStackBytes / 2]byte // the runtime rounds a stack up to a power of two
	if size > RequestStackBytes {
		GrowStack(size - RequestStackBytes)
	}
	return frame[size%len(frame)]
}
