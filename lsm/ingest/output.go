package ingest

import "kvd/lsm/vfs"

const (
	// bufferCount is the number of chunks, each of about 256 KiB, that may wait to be written.
	bufferCount = 16
	// writebackBytes is the step in which writeback is started, so that the final sync is short.
	writebackBytes = 1 << 20
)

// newBuffers returns the free list that the outputs of a Builder share.
func newBuffers() chan []byte {
	free := make(chan []byte, bufferCount)
	for range bufferCount {
		free <- nil
	}
	return free
}

// output writes, syncs and closes one file on its own goroutine, so that I/O overlaps with encoding
// and compression.
type output struct {
	bytes  int64       // passed to Write so far
	free   chan []byte // buffers for Write, which waits if there is none
	chunks chan []byte // filled buffers, in the order of the file
	keep   bool        // set before chunks is closed

	failed chan struct{} // closed once err is set by a failed write
	done   chan struct{} // closed once the file is closed
	err    error
}

func startOutput(file vfs.File, free chan []byte) *output {
	o := &output{free: free, chunks: make(chan []byte, bufferCount),
		failed: make(chan struct{}), done: make(chan struct{})}
	go o.run(file)
	return o
}

// Write queues a copy of p. It may return the error of an earlier write.
func (o *output) Write(p []byte) (int, error) {
	select {
	case <-o.failed:
		return 0, o.err
	default:
	}
	o.chunks <- append(<-o.free, p...)
	o.bytes += int64(len(p))
	return len(p), nil
}

// run writes the chunks until end is called. After an error it discards them, so that their
// buffers still return to the free list.
func (o *output) run(file vfs.File) {
	defer close(o.done)

	var offset, started int64 // bytes written, and bytes passed to writeback
	for chunk := range o.chunks {
		if o.err == nil {
			if _, err := file.WriteAt(chunk, offset); err != nil {
				o.err = err
				close(o.failed)
			}
			offset += int64(len(chunk))
			if offset-started >= writebackBytes {
				vfs.StartWriting(file, started, offset-started)
				started = offset
			}
		}
		o.free <- chunk[:0]
	}

	if o.err == nil && o.keep {
		o.err = file.Sync()
	}
	if err := file.Close(); o.err == nil {
		o.err = err
	}
}

// end closes the file after the queued chunks are written. If keep is set, the file is synced.
func (o *output) end(keep bool) {
	o.keep = keep
	close(o.chunks)
}

// wait returns the result of an ended output, or nil if o is nil.
func (o *output) wait() error {
	if o == nil {
		return nil
	}
	<-o.done
	return o.err
}
