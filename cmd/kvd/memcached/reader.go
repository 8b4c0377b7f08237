package memcached

import (
	"bytes"
	"errors"
	"io"

	"kvd/cmd/kvd/internal/frontend/tcp"
	"kvd/lsm/kv"
)

// request is a parsed command. Its slices are valid until reader.forget.
type request struct {
	*command
	arguments
	value   []byte
	isQuiet bool // noreply
}

// reader parses commands from the input buffer without copying them.
type reader struct {
	tcp.Buffer
	isAuthenticated bool // if false, tighter size limits apply
	need            int  // total size of the incomplete command, if known
	words           [][]byte
	// skip is the number of remaining bytes of a discarded data block, including CRLF. It can
	// exceed a 32-bit int.
	skip int64
}

const (
	maxLineBytes     = 2 << 10
	maxGetLineBytes  = 1 << 20 // for get, gets, gat and gats
	maxPasswordBytes = 1 << 10 // for a data block before authentication
	maxWords         = 16 << 10
	keptWords        = 1024 // a larger words slice is not reused
	newline          = "\r\n"
)

var (
	errMore = errors.New("incomplete command")
	// errOther means that the client speaks another protocol.
	errOther = errors.New("the client does not use the memcached protocol")
	// errBinary says that the buffer begins with the header of a request of the binary protocol.
	errBinary = errors.New("the client uses the memcached binary protocol")
)

func newReader(r io.Reader) *reader { return &reader{Buffer: tcp.NewBuffer(r)} }

// isPartial reports whether a part of a command has arrived.
func (r *reader) isPartial() bool { return r.Pending() || r.skip > 0 }

func (r *reader) fill() error {
	r.forget()
	return r.Fill()
}

// forget invalidates the commands that next has returned.
func (r *reader) forget() {
	clear(r.words)
	if r.words = r.words[:0]; cap(r.words) > keptWords {
		r.words = nil
	}
}

// isFull reports whether the parsed commands should be executed before more are parsed.
func (r *reader) isFull() bool { return len(r.words) > maxWords }

// next returns the next command, or errMore if it is incomplete. A replyError rejects only this
// command. Any other error closes the connection.
func (r *reader) next() (q request, err error) {
	if err := r.discard(); err != nil {
		return q, err
	}
	held := r.Buf[r.From:]
	if len(held) < max(r.need, 1) {
		return q, errMore
	}
	switch {
	case held[0] == binaryRequest && len(held) < binaryHeaderBytes:
		return q, errMore
	case held[0] == binaryRequest:
		return q, errBinary
	case isOther(held[0]):
		return q, errOther
	}
	end := bytes.IndexByte(r.Buf[r.At:], '\n')
	isWhole := end >= 0
	if end += r.At - r.From; !isWhole {
		end, r.At = len(held), len(r.Buf)
	}
	if end > r.lineLimit(held) {
		return q, errLongLine
	}
	if !isWhole {
		return q, errMore
	}
	line := bytes.TrimSuffix(held[:end], []byte("\r"))
	if tcp.IsHTTP(line) {
		return q, errOther
	}
	size, err := r.parse(line, &q)
	if size < 0 {
		r.take(end + 1)
		return q, err
	}
	if err != nil || q.isDiscarded {
		r.skip = int64(size) + int64(len(newline))
		r.take(end + 1)
		return q, err
	}
	whole := end + 1 + size + len(newline)
	if r.need = whole; len(held) < whole {
		return q, errMore
	}
	value, isEnded := bytes.CutSuffix(held[end+1:whole], []byte(newline))
	if !isEnded {
		return q, errBadChunk
	}
	q.value = value
	r.take(whole)
	return q, nil
}

// discard consumes a value that is not needed. If it does not end where its command line said, the
// size was wrong, and what follows may still be data.
func (r *reader) discard() error {
	if r.skip == 0 {
		return nil
	}
	n := min(int(r.skip-int64(len(newline))), len(r.Buf)-r.From)
	r.take(n)
	if r.skip -= int64(n); int64(len(r.Buf)-r.From) < r.skip {
		return errMore
	}
	if !bytes.HasPrefix(r.Buf[r.From:], []byte(newline)) {
		return errBadChunk
	}
	r.take(len(newline))
	r.skip = 0
	return nil
}

func (r *reader) take(n int) {
	r.From += n
	r.At, r.need = r.From, 0
}

// isOther reports whether c cannot begin a text command. It may begin a TLS handshake, for example.
func isOther(c byte) bool { return c >= 0x80 || c < ' ' && c != '\r' && c != '\n' }

// lineLimit returns the maximum length of a command line, which depends on the command.
func (r *reader) lineLimit(line []byte) int {
	isLook := bytes.HasPrefix(line, []byte("get")) || bytes.HasPrefix(line, []byte("gat"))
	if isLook && r.isAuthenticated {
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
		if word, rest, _ = bytes.Cut(rest, []byte(" ")); len(word) > 0 {
			r.words = append(r.words, word)
		}
	}
	words := r.words[first:len(r.words):len(r.words)]
	if len(words) == 0 {
		return -1, errUnknown
	}
	c := commandNamed(words[0])
	switch {
	case c == nil && mayHaveValue(words[0], line):
		return -1, fatalError{errUnknown}
	case c == nil:
		return -1, errUnknown
	case len(words) > maxWords:
		return -1, errManyKeys
	}
	words = words[1:]
	last := len(words) - 1
	isKey := c.on != nil && last == 0
	if c.canBeQuiet && last >= 0 && !isKey && string(words[last]) == "noreply" {
		words, q.isQuiet = words[:last], true
	}
	q.command, q.size = c, -1
	err = c.read(&q.arguments, words)
	most := kv.MaxValueBytes
	if !r.isAuthenticated {
		most = maxPasswordBytes
	}
	switch {
	case c.hasValue && q.size < 0: // the data block cannot be told apart from commands
		err = fatalError{err}
	case err == nil && q.size > most:
		err = errTooLarge
	}
	return q.size, err
}

func commandNamed(name []byte) *command {
	if c := commands[string(name)]; c != nil {
		return c
	}
	return metaCommands[string(name)]
}

// mayHaveValue reports whether a data block may follow the line of an unknown command. A command
// announces the size of its block, so a line without a digit has none, unless it is a storage
// command in the wrong case. The administrative commands of memcached have none either.
func mayHaveValue(name, line []byte) bool {
	switch string(name) {
	case "cache_memlimit", "lru", "lru_crawler", "slabs":
		return false
	}
	c := commandNamed(bytes.ToLower(name))
	return c != nil && c.hasValue || bytes.ContainsAny(line, "0123456789")
}
