package wire

import (
	"strconv"
	"strings"
	"testing"

	"kvd/lsm/kv"
	"kvd/replication/access"
	"kvd/replication/fields"
)

func TestShortElementsAreCountedBeforeTheyAreDecoded(t *testing.T) {
	users := func(element string) func(int) error {
		return func(n int) error {
			_, err := DecodeUsersRequest([]byte(string(rune(KindUsers)) + `{"change":{"users":[` +
				strings.Repeat(element+",", n-1) + "{}]}}"))
			return err
		}
	}
	for name, c := range map[string]struct {
		limit  int
		decode func(n int) error
	}{
		"empty users": {access.MaxUsers, users("{}")},
		"null users":  {access.MaxUsers, users("null")},
		"change": {MaxChangeBytes, func(n int) error {
			_, err := DecodeOp((&Op{Kind: KindMembers, Change: make([]byte, n)}).Encode())
			return err
		}},
		"batches": {MaxMultiWrites, func(n int) error {
			msg := []byte{byte(KindMultiWrite)}
			for ; n > 0; n -= MaxBatchWrites {
				var b kv.Batch
				for range min(n, MaxBatchWrites) {
					b.Delete([]byte("k"))
				}
				msg = fields.AppendField(msg, NewBatch(&b).Encode())
			}
			_, err := DecodeMulti(msg)
			return err
		}},
	} {
		if err := c.decode(c.limit); err != nil {
			t.Errorf("%s at the limit: %v", name, err)
		}
		if err := c.decode(c.limit + 1); err == nil || !strings.Contains(err.Error(), strconv.Itoa(c.limit)) {
			t.Errorf("%s beyond the limit: %v", name, err)
		}
	}
}
