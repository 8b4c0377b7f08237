//go:build !unix

package background

// pipe is never opened, because the runtime cannot poll pipes on this platform.
type pipe struct{}

func openPipe() *pipe { return nil }

func (*pipe) roundTrip() bool { return false }

func (*pipe) close() {}
