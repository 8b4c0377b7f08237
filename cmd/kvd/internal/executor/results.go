package executor

import (
	"errors"
	"math/rand/v2"
	"sync"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/lsm/budget"
)

// chunkBytes is the largest part of a result that one response carries.
const chunkBytes = 2 << 20

var errResultLost = errors.New("the partition leader has changed, or no longer has the reply")

// largeResults keeps the results that do not fit in one response, until their last chunk has been
// fetched or their client has timed out.
type largeResults struct {
	account *budget.Account

	mu   sync.Mutex
	byID map[uint64]largeResult
}

type largeResult struct {
	data   []byte
	expiry *time.Timer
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
	l.account.Charge(int64(len(result))) // it takes the place of the command's reservation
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
	data = data[offset:]
	if len(data) > chunkBytes {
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
		l.account.Release(int64(len(r.data)))
		delete(l.byID, id)
	}
}
