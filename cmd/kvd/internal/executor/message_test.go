package executor

import (
	"context"
	"errors"
	"reflect"
	"testing"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/replication/client"
)

func TestErrorsKeepTheirMeaningOnAnotherNode(t *testing.T) {
	for _, want := range []error{frontend.ErrSeveralKeys, frontend.ErrTooLarge, errNotUnderstood,
		client.ErrTxnTooLarge, client.ErrTxnUnsupported, client.ErrNotLinearizable, client.ErrOverloaded,
		client.ErrDiskFull, context.DeadlineExceeded, movedError("atomic/hot")} {
		_, _, err := decodeResponse(appendFailure(nil, want))
		if !errors.Is(err, want) || frontend.IsInDoubt(err) {
			t.Errorf("%v became %v", want, err)
		}
		_, _, err = decodeResponse(appendFailure(nil, inDoubt(want)))
		if !frontend.IsInDoubt(err) || errors.Is(err, want) {
			t.Errorf("%v in doubt became %v", want, err)
		}
	}
}

func FuzzMessages(f *testing.F) {
	f.Add(append((&request{mode: isScript, keys: [][]byte{key("a"), key("b")}, reads: 1}).appendHead(nil), 'r'))
	f.Add(appendFetch(nil, 7, 1<<20))
	f.Add(appendChunk(nil, 7, []byte("reply")))
	f.Add(appendFailure(nil, client.ErrOverloaded))
	f.Add(appendFailure(nil, movedError("atomic/hot")))
	f.Fuzz(func(t *testing.T, message []byte) {
		if id, chunk, err := decodeResponse(message); err == nil && id != 0 && len(chunk) == 0 {
			t.Error("an empty chunk would be fetched forever")
		}
		r, err := decodeRequest(message)
		if err != nil || r.isFetch {
			return
		}
		again, err := decodeRequest(append(r.appendHead(nil), r.command...))
		if err != nil || !reflect.DeepEqual(r, again) || r.reads > len(r.keys) {
			t.Errorf("%+v became %+v, %v", r, again, err)
		}
	})
}
