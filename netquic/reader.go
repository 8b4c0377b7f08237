package netquic

import (
	"io"
	"time"
)

const (
	readBufferBytes   = 64 << 10  // buffer size of a busy stream
	firstBufferBytes  = 8 << 10   // initial buffer size, which an idle stream keeps
	retainBufferBytes = 256 << 10 // larger buffers are released after use
)

// frameReader splits a stream into frames. It is used by a single goroutine.
//
// Invariant: the buffer grows beyond readBufferBytes only to twice the bytes of the current frame
// that have arrived. A length field alone never causes an allocation.
type frameReader struct {
	src      io.Reader
	side     side // determines the kinds of frame that are valid
	maxBytes int
	// busyBytes and retainBytes are readBufferBytes and retainBufferBytes, or less under a small
	// memory budget; see sizes in memory.go.
	busyBytes, retainBytes int

	buf  []byte
	r, w int // unread bytes are buf[r:w]
	need int // size of the frame at buf[r:], when known to be incomplete
	skip int // bytes of a refused frame that have not arrived yet
}

func newFrameReader(src io.Reader, s side, maxBytes int) *frameReader {
	return &frameReader{src: src, side: s, maxBytes: maxBytes, buf: make([]byte, firstBufferBytes),
		busyBytes: readBufferBytes, retainBytes: retainBufferBytes}
}

// fill reads once and returns the number of bytes read. It invalidates all frames that next has
// returned.
func (r *frameReader) fill() (int, error) {
	full := r.w == len(r.buf)
	if r.r > 0 {
		r.w = copy(r.buf, r.buf[r.r:r.w])
		r.r = 0
	}

	switch {
	case r.isBufferSpent():
		r.buf = make([]byte, r.busyBytes)
	case full && len(r.buf) < r.busyBytes:
		r.resize(r.busyBytes) // the last read filled the buffer, so the stream is busy
	case r.w == len(r.buf): // one incomplete frame fills the buffer
		r.resize(min(2*len(r.buf), max(r.need, r.busyBytes)))
	}

	n, err := r.src.Read(r.buf[r.w:])
	r.w += n

	skipped := min(r.skip, n)
	r.r += skipped
	r.skip -= skipped

	if n > 0 {
		return n, nil // the next read returns any error again
	}
	return 0, err
}

func (r *frameReader) resize(n int) {
	b := make([]byte, n)
	copy(b, r.buf[:r.w])
	r.buf = b
}

// isBufferSpent reports whether the buffer is fully consumed and too large to keep. The next fill
// then replaces it instead of overwriting it, so the frames that point into it stay valid.
func (r *frameReader) isBufferSpent() bool { return r.r == r.w && len(r.buf) > r.retainBytes }

// header parses the header of the incomplete request. At least that much must have arrived.
func (r *frameReader) header() frame { return parseRequest(r.buf[r.r:r.w]) }

// skipFrame discards the next frame, including the bytes that have not arrived yet.
func (r *frameReader) skipFrame() {
	buffered := min(r.need, r.partial())
	r.r += buffered
	r.skip = r.need - buffered
	r.need = 0
}

// next returns the next whole frame of the buffer; ok is false when more bytes must be read first.
func (r *frameReader) next() (f frame, ok bool, err error) {
	if r.r == r.w {
		return f, false, nil
	}
	f, n, need, err := parseFrame(r.buf[r.r:r.w], r.side, r.maxBytes)
	r.r += n
	r.need = need
	return f, n > 0, err
}

// partial returns how many bytes of an incomplete frame are held.
func (r *frameReader) partial() int { return r.w - r.r }

// frameTimer enforces Options.FrameTimeout while a frame is incomplete. The timer starts at the
// frame's first byte and restarts after every 64 KiB. A read deadline would instead cost an
// allocation and two locks per read.
type frameTimer struct {
	timer *time.Timer // closes the connection
	limit time.Duration
	armed bool
	kept  int // bytes of the incomplete frame when the timer was last set
}

// stop stops the timer when a frame is complete. Later bytes belong to a new frame, and the time
// that this side takes to handle the frame must not count against the sender.
func (s *frameTimer) stop() {
	if s.armed {
		s.timer.Stop()
		s.armed = false
	}
}

// update starts, restarts or stops the timer, given that n bytes of an incomplete frame are
// buffered.
func (s *frameTimer) update(n int) {
	switch {
	case n == 0:
		s.stop()
	case !s.armed || n < s.kept || n >= s.kept+readBufferBytes:
		s.timer.Reset(s.limit)
		s.armed = true
		s.kept = n
	}
}
