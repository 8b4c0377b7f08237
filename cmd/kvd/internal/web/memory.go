package web

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"io"
	"net/http"
	"strconv"
	"strings"
	"sync"

	"kvd/cmd/kvd/internal/jsonform"
	"kvd/lsm/budget"
	"kvd/replication/wire"
)

// Each request has an account in the node's memory budget (see package budget), and reserves memory
// before it allocates a body or a response. Server.serve releases it all when the request ends.
// While memory is short, the budget disconnects a client that holds much of it and keeps the node
// waiting. AwaitClient marks those waits, and NoteProgress excuses a client that is slow but
// advancing.

const (
	// The memory that a parsed line and a parsed transaction entry take besides their text.
	parsedLineBytes, parsedEntryBytes = 160, 256
	// minObjectText is the length of the shortest valid JSON line or entry, {"key":"k"}.
	minObjectText = 11
	// streamBytes is the size of the buffer through which a large response is sent.
	streamBytes = 32 << 10
)

// bodyCost estimates the memory that a body takes on its way to the storage engine, as a number of
// copies. A cluster makes further copies for the replicas, but only of a value of at most
// wire.MaxObjectValueBytes. The larger of the two estimates applies.
func bodyCost(size int) int64 {
	const copies, replicatedCopies = 3, 8
	return int64(max(copies*size, replicatedCopies*min(size, wire.MaxObjectValueBytes)))
}

// ownCost is the cost of a buffer that is not copied.
func ownCost(size int) int64 { return int64(size) }

// evictableWriter is a response whose client is disconnected if it reads slowly while the node is
// short of memory.
type evictableWriter struct {
	http.ResponseWriter
	account *budget.Account
	written int
}

func (w *evictableWriter) Write(p []byte) (int, error) {
	defer w.account.AwaitClient().Resume()
	total := 0
	for {
		n, err := w.ResponseWriter.Write(p[:min(len(p), budget.ProgressBytes)])
		p = p[n:]
		total += n
		w.written += n
		noteProgress(w.account, w.written, n)
		if err != nil || len(p) == 0 {
			return total, err
		}
	}
}

// noteProgress tells the account each time a transfer passes a multiple of budget.ProgressBytes.
// The last n bytes have brought the transfer to total bytes.
func noteProgress(account *budget.Account, total, n int) {
	if total%budget.ProgressBytes < n {
		account.NoteProgress()
	}
}

// Unwrap is for http.ResponseController.
func (w *evictableWriter) Unwrap() http.ResponseWriter { return w.ResponseWriter }

// reservedBuffer is a buffer that reserves memory before it grows.
type reservedBuffer struct {
	ctx     context.Context
	account *budget.Account
	cost    func(capacity int) int64 // the bytes to reserve
	limit   int                      // the capacity is not doubled beyond this size
	bytes   []byte
}

// grow makes room for n more bytes.
func (b *reservedBuffer) grow(n int) error {
	if n <= cap(b.bytes)-len(b.bytes) {
		return nil
	}
	size := max(len(b.bytes)+n, min(2*cap(b.bytes), b.limit))
	held := b.cost(cap(b.bytes))
	if err := b.account.Extend(b.ctx, held, b.cost(size)-held); err != nil {
		return err
	}
	b.bytes = append(make([]byte, 0, size), b.bytes...)
	return nil
}

func (b *reservedBuffer) Write(p []byte) (int, error) {
	if err := b.grow(len(p)); err != nil {
		return 0, err
	}
	b.bytes = append(b.bytes, p...)
	return len(p), nil
}

// readBody reads the whole request body, which must not exceed limit bytes.
func (h handler) readBody(w http.ResponseWriter, r *http.Request, limit int64) ([]byte, error) {
	for coding := range listOf(r, "Content-Encoding") {
		if !strings.EqualFold(coding, "identity") { // readers would get the encoded bytes
			w.Header().Set("Accept-Encoding", "identity")
			return nil, refuse(http.StatusUnsupportedMediaType, "Content-Encoding %s is not "+
				"supported: send the body unencoded, or omit the header to store the encoded "+
				"bytes; nothing was written", coding)
		}
	}

	tooLarge := func() error {
		return refuse(http.StatusRequestEntityTooLarge, "the body exceeds %d bytes", limit)
	}
	if r.ContentLength > limit {
		return nil, tooLarge()
	}

	from := http.MaxBytesReader(w, r.Body, limit)
	body, err := h.readAll(r, from, int(limit))
	if errors.Is(err, budget.ErrExhausted) {
		// Many clients read no response before they have sent the whole body, so release the memory
		// and discard the rest. A client that has sent Expect with a length is still waiting for
		// permission to send the body.
		h.account.Close()
		if r.Header.Get("Expect") == "" || r.ContentLength < 0 {
			_, _ = io.Copy(io.Discard, from)
		}
		return nil, err
	}

	if _, ok := errors.AsType[*http.MaxBytesError](err); ok {
		return nil, tooLarge()
	}
	if err != nil {
		return nil, badRequest("cannot read the request body: %v; nothing was written", err)
	}
	return body, nil
}

// readAll reads the body of r from a reader that fails after limit bytes. It reserves a declared
// length at once, because uploads that each hold a part of what they need would block each other.
func (h handler) readAll(r *http.Request, from io.Reader, limit int) ([]byte, error) {
	const minBytes = 512
	b := reservedBuffer{ctx: r.Context(), account: h.account, cost: bodyCost, limit: limit + 1}
	needed := max(int(r.ContentLength)+1, minBytes) // the additional byte finds the end
	for {
		if err := b.grow(needed); err != nil {
			return nil, err
		}

		wait := h.account.AwaitClient()
		n, err := from.Read(b.bytes[len(b.bytes):cap(b.bytes)])
		wait.Resume()
		b.bytes = b.bytes[:len(b.bytes)+n]
		noteProgress(h.account, len(b.bytes), n)
		if err == io.EOF {
			return b.bytes, nil
		}
		if err != nil {
			return nil, err
		}
		needed = 1
	}
}

// reserveParsed reserves the memory for parsing a body of JSON objects.
func (h handler) reserveParsed(r *http.Request, body []byte, objects, objectBytes int) error {
	return h.account.Extend(r.Context(), bodyCost(cap(body)), int64(len(body)+objects*objectBytes))
}

// maxObjects returns an upper bound of the number of valid objects in a body.
func maxObjects(body []byte) int {
	return min(bytes.Count(body, []byte("{")), len(body)/minObjectText)
}

// maxEntries is maxObjects for a transaction. The key of an entry is a string, and so is its name,
// whereas the quotes within a value are escaped. The braces within values thus count little.
func maxEntries(body []byte) int {
	const quotesPerEntry = 4
	// A string may end in an escaped backslash, so some of the quotes after one do end a string.
	quotes := bytes.Count(body, []byte(`"`)) - bytes.Count(body, []byte(`\"`)) +
		bytes.Count(body, []byte(`\\"`))
	return min(maxObjects(body), quotes/quotesPerEntry, jsonform.MaxTxnEntries)
}

// maxLines is maxObjects for JSON Lines. It does not count the braces within values.
func maxLines(body []byte) int { return min(maxObjects(body), bytes.Count(body, []byte("\n"))+1) }

// headBuffer counts the bytes that are written to it, and keeps them if they fit streamBytes.
type headBuffer struct {
	bytes []byte
	count int
}

var headBuffers = sync.Pool{New: func() any { return new(headBuffer) }}

func (b *headBuffer) Write(p []byte) (int, error) {
	b.count += len(p)
	if b.count <= streamBytes {
		b.bytes = append(b.bytes, p...)
	}
	return len(p), nil
}

// WriteString saves io.WriteString an allocation.
func (b *headBuffer) WriteString(s string) (int, error) {
	b.count += len(s)
	if b.count <= streamBytes {
		b.bytes = append(b.bytes, s...)
	}
	return len(s), nil
}

// respondStream writes a response that consists of prefix and the output of encode. A large one is
// encoded twice, first for its length, and is never held in memory as a whole.
func respondStream(w http.ResponseWriter, status int, contentType string, prefix []byte,
	encode func(*jsonform.JSONWriter) error) {
	head := headBuffers.Get().(*headBuffer)
	defer headBuffers.Put(head)
	*head = headBuffer{bytes: head.bytes[:0]}

	_ = encode(jsonform.NewJSONWriter(head)) // only the writer can fail
	w.Header().Set("Content-Type", contentType)
	w.Header().Set("Content-Length", strconv.Itoa(len(prefix)+head.count))
	w.WriteHeader(status)
	// A client that has disconnected needs no response.
	_, _ = w.Write(prefix)
	if head.count <= streamBytes {
		_, _ = w.Write(head.bytes)
		return
	}
	out := bufio.NewWriterSize(w, streamBytes)
	_ = encode(jsonform.NewJSONWriter(out))
	_ = out.Flush()
}
