package redis

import (
	"bytes"
	"testing"

	"kvd/cmd/kvd/redis/resp"
)

func sampleBatch() *batch {
	return &batch{w: &resp.Writer{V3: true}, isTransaction: true, call: call{prefix: []byte("atomic/")},
		watched: []watched{{[]byte("atomic/k"), 7}},
		reqs:    []request{{commands["set"], bytes.Fields([]byte("SET k v"))}, {command: placeholder(func(int) {})}}}
}

func FuzzRemoteBatch(f *testing.F) {
	f.Add(sampleBatch().AppendRequest(nil))
	f.Add([]byte("\x00\x02\x00\x00\x05+OK\r\n"))
	f.Fuzz(func(t *testing.T, message []byte) {
		if b := sampleBatch(); b.SetResult(message) == nil && !bytes.HasSuffix(message, b.w.Out) {
			t.Errorf("the replies %q are not those of the result", b.w.Out)
		}
		if job, err := Decode(message, nil); err == nil && len(job.Result()) == 0 {
			t.Error("the result is empty")
		}
	})
}

func TestTruncatedBatchIsNotExecuted(t *testing.T) {
	encoded := sampleBatch().AppendRequest(nil)
	for n := range len(encoded) + 1 {
		if _, err := Decode(encoded[:n], nil); (err == nil) != (n == len(encoded)) {
			t.Errorf("%d of %d bytes: %v", n, len(encoded), err)
		}
	}
}
