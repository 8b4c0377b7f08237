package memcached

import (
	"bytes"
	"cmp"
	"errors"
	"io"

	"kvd/cmd/kvd/internal/frontend/tcp"
	"kvd/lsm/kv"
)

// reader parses commands from the input buffer without copying them. A command of the text or the
// meta protocol is a line, which a data block with the value may follow. A binary command is a
// packet. An incomplete command is parsed again from its start when more input has arrived.
//
// The embedded tcp.Buffer holds the input. Buf[From:] begins with the current command, and At is
// how far that has been searched for the end of its line. A large command needs a reservation of
// memory, as does one with more than FreeArgs arguments. Expect announces its numbers of bytes and
// arguments, and returns false until Fill has reserved that much. If there is no memory, Fill sets
// Refusal instead. The reader then takes that error with Refuse, rejects the command with it, and
// discards the rest of the command as it arrives.
type reader struct {
	tcp.Buffer
	hasProtocol bool     // the first byte has arrived
	isBinary    bool     // as in memcached, that byte selects the protocol of the connection
	need        int      // total size of the incomplete command, if known
	skipsLine   bool     // the rest of a refused line is discarded
	words       [][]byte // backing memory for the keys and words of the parsed requests
	// skip is the number of remaining bytes of a discarded value, including any CRLF. It can
	// exceed a 32-bit int.
	skip int64
}

const (
	maxLineBytes     = 2 << 10
	maxGetLineBytes  = 1 << 20 // for get, gets, gat and gats
	maxPasswordBytes = 1 << 10 // for a data block before authentication
	maxWords         = 16 << 10
	newline          = "\r\n"
)

var (
	errMore = errors.New("incomplete command")
	// errOtherProtocol means that the client speaks another protocol.
	errOtherProtocol = errors.New("the client does not use the memcached protocol")
)

func newReader(r io.Reader) *reader { return &reader{Buffer: tcp.NewBuffer(r)} }

// isPartial reports whether a part of a command has arrived.
func (r *reader) isPartial() bool { return r.Pending() || r.skip > 0 || r.skipsLine }

func (r *reader) fill() error {
	r.forget()
	return r.Fill()
}

// forget invalidates the commands that next has returned.
func (r *reader) forget() {
	clear(r.words)
	r.words = r.words[:0]
	if cap(r.words) > r.FreeArgs() {
		r.words = nil
	}
}

// isFull reports whether the parsed commands should be executed before more are parsed.
func (r *reader) isFull() bool { return len(r.words) > r.MaxArgs() }

// next parses the next command into q, which must be zero. It returns errMore if the command is
// incomplete. A replyError or a lack of memory rejects only this command. Any other error closes
// the connection.
func (r *reader) next(q *request) error {
	if err := r.discard(); err != nil {
		return err
	}

	held := r.Buf[r.From:]
	// Wait for the rest of the command and for its memory, unless that has been refused.
	if r.Refusal == nil && (!r.Expect(r.need, 0) || len(held) < max(r.need, 1)) {
		return errMore
	}

	if !r.hasProtocol {
		r.hasProtocol = true
		r.isBinary = held[0] == requestMagic
	}

	switch {
	case r.isBinary && held[0] == requestMagic:
		return r.nextPacket(q, held)
	case r.isBinary, isOtherProtocol(held[0]):
		return errOtherProtocol
	}
	return r.nextLine(q, held)
}

// unfinished returns a request in whose reply the session can tell the client why its input cannot
// be read. A binary response needs the header of the request, so ok is false if that is not
// available.
func (r *reader) unfinished() (q request, ok bool) {
	if held := r.Buf[r.From:]; r.isBinary {
		if r.skip > 0 || len(held) < headerBytes {
			return q, false
		}
		q.readHeader(held)
	}
	return q, true
}

// nextPacket parses a command of the binary protocol.
func (r *reader) nextPacket(q *request, held []byte) error {
	if len(held) < headerBytes {
		return errMore
	}

	sizes := q.readHeader(held)
	if sizes.value < 0 {
		return fatalError{errBadPacket}
	}

	keyAt := headerBytes + sizes.extras
	valueAt := keyAt + sizes.key
	if err := q.readCommand(sizes); err != nil {
		r.skip = int64(valueAt-headerBytes) + sizes.value
		r.take(headerBytes)
		return err
	}

	refusal := r.Refuse()
	if q.size > r.valueLimit() {
		refusal = errTooLarge
	}

	r.need = valueAt
	if refusal == nil {
		r.need += q.size
	}
	if len(held) < r.need {
		r.Expect(r.need, 0)
		return errMore
	}

	first := len(r.words)
	if sizes.key > 0 {
		r.words = append(r.words, held[keyAt:valueAt])
	}

	err := q.readArguments(held[headerBytes:keyAt], r.words[first:len(r.words):len(r.words)])
	q.value = held[valueAt:r.need]
	r.take(r.need)
	if refusal != nil {
		r.skip = sizes.value
		return cmp.Or(err, refusal)
	}
	return err
}

// nextLine parses a command of the text or the meta protocol.
func (r *reader) nextLine(q *request, held []byte) error {
	end := bytes.IndexByte(r.Buf[r.At:], '\n') // earlier calls have searched up to At
	isWhole := end >= 0
	end += r.At - r.From
	if !isWhole {
		end = len(held)
		r.At = len(r.Buf)
	}
	if limit := r.lineLimit(held); end > limit {
		return longLine(limit)
	}
	// There is no memory for the line itself. Only a retrieval command can have so long a line, and
	// no data block follows it, so skipping the line skips the command.
	if r.Refusal != nil && r.need == 0 {
		r.skipsLine = true
		return r.Refuse()
	}

	if !isWhole || (end > maxLineBytes && !r.Expect(end, tcp.MaxWords(held[:end]))) {
		return errMore
	}

	line := bytes.TrimSuffix(held[:end], []byte("\r"))
	if tcp.IsHTTP(line) {
		return errOtherProtocol
	}

	size, err := r.parse(line, q)
	if size < 0 {
		r.take(end + 1)
		return err
	}
	if err = cmp.Or(err, r.Refuse()); err != nil {
		r.skip = int64(size) + int64(len(newline))
		r.take(end + 1)
		return err
	}

	whole := end + 1 + size + len(newline)
	r.need = whole
	if len(held) < whole {
		r.Expect(whole, 0)
		return errMore
	}

	value, isEnded := bytes.CutSuffix(held[end+1:whole], []byte(newline))
	if !isEnded {
		return errBadChunk
	}

	q.value = value
	r.take(whole)
	return nil
}

// discard consumes what remains of a rejected command. If its data block does not end where the
// command line said, the size was wrong, and what follows may still be data. That error is fatal.
func (r *reader) discard() error {
	if r.skipsLine && !r.SkipLine() {
		return errMore
	}

	r.skipsLine = false
	if r.skip == 0 {
		return nil
	}

	end := newline
	if r.isBinary {
		end = ""
	}

	n := min(r.skip-int64(len(end)), int64(len(r.Buf)-r.From))
	r.take(int(n))
	r.skip -= n
	if int64(len(r.Buf)-r.From) < r.skip {
		return errMore
	}
	if !bytes.HasPrefix(r.Buf[r.From:], []byte(end)) {
		return errBadChunk
	}

	r.take(len(end))
	r.skip = 0
	return nil
}

// take consumes n bytes of the input.
func (r *reader) take(n int) {
	r.From += n
	r.At = r.From
	r.need = 0
}

// isOtherProtocol reports whether c cannot begin a text command. It may begin a TLS handshake, for
// example.
func isOtherProtocol(c byte) bool {
	isControl := c < ' ' && c != '\r' && c != '\n'
	return c >= 0x80 || isControl
}

// lineLimit returns the maximum length of a command line, which depends on the command.
func (r *reader) lineLimit(line []byte) int {
	isRetrieval := bytes.HasPrefix(line, []byte("get")) || bytes.HasPrefix(line, []byte("gat"))
	if isRetrieval && r.IsAuthenticated {
		return maxGetLineBytes
	}
	return maxLineBytes
}

// parse parses a command line into q. It returns the size of the data block that follows, or -1 if
// there is none.
func (r *reader) parse(line []byte, q *request) (size int, err error) {
	first := len(r.words)
	for rest := line; len(rest) > 0 && len(r.words)-first <= maxWords; {
		var word []byte
		word, rest, _ = bytes.Cut(rest, []byte(" "))
		if len(word) > 0 {
			r.words = append(r.words, word)
		}
	}

	words := r.words[first:len(r.words):len(r.words)]
	if len(words) == 0 {
		return -1, errUnknown
	}

	c := lineCommands[string(words[0])]
	switch {
	case c == nil && mayHaveValue(words[0], line): // its data block could be taken for commands
		return -1, fatalError{errUnknown}
	case c == nil:
		return -1, errUnknown
	case len(words) > maxWords:
		return -1, errManyKeys
	}

	q.size = -1
	switch err = c.parse(q, words[1:]); {
	case c.hasValue && q.size < 0: // the data block cannot be told apart from commands
		err = fatalError{err}
	case err == nil && q.size > r.valueLimit():
		err = errTooLarge
	}
	return q.size, err
}

func (r *reader) valueLimit() int {
	if r.IsAuthenticated {
		return kv.MaxValueBytes
	}
	return maxPasswordBytes
}
