package bulk

import (
	"errors"
	"io"
	"time"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/jsonform"
	"kvd/replication/client"
)

// lineSink writes JSON Lines. A reader can tell an incomplete export from a complete one: an export
// that fails ends with jsonform.IncompleteLine, and one that is killed ends within a record. One
// that has not begun is empty, so a complete export to a pipe never is; see noRecords.
type lineSink struct {
	buffer *lineBuffer
	json   *jsonform.JSONWriter
	report *Report
	failed bool // write has already reported an error, so finish omits the same one
	close  func(complete bool) error

	isPiped bool
}

// noRecords is the output of an export to a pipe that has found no keys. JSON parsers skip it,
// and it is no line for tools such as wc and read.
const noRecords = " "

func newLineSink(w io.Writer, report *Report) *lineSink {
	b := &lineBuffer{out: w, writeBytes: lineBufferBytes}
	isPiped := cli.IsPipe(w)
	if isPiped {
		b.writeBytes = atomicPipeBytes
	}
	return &lineSink{buffer: b, json: jsonform.NewJSONWriter(b), report: report, isPiped: isPiped,
		close: func(bool) error { return nil }}
}

func (s *lineSink) write(key, value []byte, end time.Time) error {
	return s.count(s.json.Pair(key, value, end), key, value)
}

func (s *lineSink) writeRaw(key []byte, v client.Values) error {
	return s.count(s.json.Raw(key, v), key, v.All...)
}

// count records the result of writing the line of a key.
func (s *lineSink) count(err error, key []byte, values ...[]byte) error {
	s.failed = err != nil
	if err == nil {
		s.report.Wrote(key, values[0])
		s.report.addSiblings(key, values[1:], true)
	}
	return err
}

func (s *lineSink) finish(complete bool) error {
	if !complete {
		_, _ = s.buffer.WriteString(jsonform.IncompleteLine) // flush repeats the error
	} else if s.isPiped && !s.report.hasWritten() {
		_, _ = s.buffer.WriteString(noRecords)
	}
	err := s.buffer.flush()
	complete = complete && err == nil
	if s.failed {
		err = nil
	}
	return errors.Join(err, s.close(complete))
}

const (
	lineBufferBytes = 256 << 10
	// atomicPipeBytes is PIPE_BUF of Linux. If a process is killed during a longer write to a pipe,
	// the reader gets an arbitrary part of it.
	atomicPipeBytes = 4096
)

// lineBuffer buffers JSON Lines. Each of its writes but the last ends within a record, so the
// output is valid only once it is complete.
type lineBuffer struct {
	out        io.Writer
	writeBytes int // the limit of one write
	pending    []byte
	err        error
}

func (b *lineBuffer) Write(p []byte) (int, error) {
	b.pending = append(b.pending, p...)
	return len(p), b.drain(lineBufferBytes)
}

func (b *lineBuffer) WriteString(s string) (int, error) {
	b.pending = append(b.pending, s...)
	return len(s), b.drain(lineBufferBytes)
}

// drain writes all but the last bytes if more than limit are pending.
func (b *lineBuffer) drain(limit int) error {
	if len(b.pending) <= limit {
		return b.err
	}

	rest := b.pending
	for len(rest) > b.writeBytes && b.err == nil {
		// A record is complete even without its newline, so a write must not end with its brace.
		n := b.writeBytes
		for rest[n-1] == '\n' || string(rest[n-2:n]) == `"}` || rest[n] == '\n' {
			n--
		}
		_, b.err = b.out.Write(rest[:n])
		rest = rest[n:]
	}
	b.pending = append(b.pending[:0], rest...)
	return b.err
}

// flush ends the output.
func (b *lineBuffer) flush() error {
	if b.drain(b.writeBytes) == nil && len(b.pending) > 0 {
		_, b.err = b.out.Write(b.pending)
	}
	return b.err
}
