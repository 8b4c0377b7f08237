package executor

import (
	"errors"
	"math/rand/v2"
	"sync"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/replication/client"
)

const (
	// chunkBytes is the largest part of a result that one response carries.
	chunkBytes = 2 << 20
	// maxLargeBytes is the total size of kept results from which no more are admitted.
	maxLargeBytes = 256 << 20
)

var errResultLost = errors.New("the partition leader has changed, or no longer has the reply")

// largeResults keeps the results that do not fit in one response, until their last chunk has been
// fetched or their client has timed out.
type largeResults struct {
	mu    sync.Mutex
	byID  map[uint64]largeResult
	bytes int
}

type largeResult struct {
	data   []byte
	expiry *time.Timer
}

// admit refuses a large result while there is no memory for it. It is called before the commit, so
// that a write never loses its result for lack of memory.
func (l *largeResults) admit(size int) (int, error) {
	if size <= chunkBytes {
		return size, nil
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.bytes+size > maxLargeBytes {
		return 0, client.ErrOverloaded
	}
	return size, nil
}

// respond returns the response with a result, or with its first chunk.
func (l *largeResults) respond(result []byte) []byte {
	if len(result) <= chunkBytes {
		return appendChunk(nil, 0, result)
	}
	id := rand.Uint64() | 1 // random, so that another node or a later process does not have it
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.byID == nil {
		l.byID = map[uint64]largeResult{}
	}
	l.bytes += len(result)
	l.byID[id] = largeResult{result, time.AfterFunc(frontend.StoreTimeout, func() { l.drop(id) })}
	return appendChunk(nil, id, result[:chunkBytes])
}

// fetch returns the response with the chunk at offset.
func (l *largeResults) fetch(id, offset uint64) []byte {
	l.mu.Lock()
	data := l.byID[id].data
	l.mu.Unlock()
	if offset >= uint64(len(data)) {
		return appendFailure(nil, errResultLost)
	}
	if data = data[offset:]; len(data) > chunkBytes {
		return appendChunk(nil, id, data[:chunkBytes])
	}
	l.drop(id)
	return appendChunk(nil, 0, data)
}

func (l *largeResults) drop(id uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if r, ok := l.byID[id]; ok {
		r.expiry.Stop()
		l.bytes -= len(r.data)
		delete(l.byID, id)
	}
}
