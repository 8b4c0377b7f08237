package wire

import (
	"bytes"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"slices"
	"strings"
	"testing"

	"github.com/cespare/xxhash/v2"

	"kvd/replication/fields"
	"kvd/replication/ring"
)

func encodeMulti(kind Kind, elements ...[]byte) []byte {
	op := Op{Kind: kind}
	for _, e := range elements {
		op.Value = fields.AppendField(op.Value, e)
	}
	return op.Encode()
}

// The examples of docs/reference/protocol.md.
func TestMultiKeyGolden(t *testing.T) {
	read := func(key string) []byte { return (&Op{Kind: KindRead, Key: []byte(key)}).Encode() }
	write := Op{Kind: KindWrite, Key: []byte("k"), Value: []byte("v"), AwaitReplicas: true}
	group := Op{Kind: KindBatch, Key: []byte("k"), Value: []byte("v"), AwaitReplicas: true, Independent: true}
	digest := NewDigest()
	digest.Add([]byte("v"))
	digest.Add(nil)
	for _, c := range []struct {
		got  []byte
		want string
	}{
		{encodeMulti(KindMultiRead, read("j"), read("k")), "15 06 0c 00 00 00 01 6a 06 0c 00 00 00 01 6b"},
		{encodeMulti(KindMultiWrite, write.Encode()), "16 09 0d 00 20 00 00 01 6b 01 76"},
		{group.Encode(), "13 00 60 00 00 01 01 6b 01 76"},
		{AppendMultiResponse(nil, KindMultiRead, [][]byte{AppendOpError(nil, &UnavailableError{2, 1}), nil}),
			"00 03 0f 02 01 00"},
		{AppendDigestRequest([]byte{byte(KindDigest)}, 5, [][]byte{[]byte("j"), []byte("k")}), "17 05 01 6a 01 6b"},
		{digest.AppendTo(nil), "84 6e e6 b2 53 5f 50 03"},
		{binary.LittleEndian.AppendUint64(nil, xxhash.Sum64String("\x01v\x00")), "84 6e e6 b2 53 5f 50 03"},
	} {
		if want := strings.ReplaceAll(c.want, " ", ""); hex.EncodeToString(c.got) != want {
			t.Errorf("got % x, want %s", c.got, c.want)
		}
	}
}

func TestInvalidMultiKeyRequestsAreRejected(t *testing.T) {
	read := (&Op{Kind: KindRead, Key: []byte("k")}).Encode()
	write := (&Op{Kind: KindWrite, Key: []byte("k")}).Encode()
	full := slices.Repeat([][]byte{read}, MaxMultiKeys)
	if reqs, err := DecodeMulti(encodeMulti(KindMultiRead, full...)); err != nil || len(reqs) != MaxMultiKeys {
		t.Errorf("the largest request: %d elements, %v", len(reqs), err)
	}
	for name, msg := range map[string][]byte{
		"no elements":         encodeMulti(KindMultiRead),
		"too many":            encodeMulti(KindMultiRead, append(full, read)...),
		"an empty element":    encodeMulti(KindMultiRead, read, nil),
		"a write among reads": encodeMulti(KindMultiRead, read, write),
		"a read among writes": encodeMulti(KindMultiWrite, write, read),
		"nested":              encodeMulti(KindMultiWrite, encodeMulti(KindMultiWrite, write)),
		"truncated":           encodeMulti(KindMultiWrite, write, write)[:12],
	} {
		if _, err := DecodeMulti(msg); !errors.As(err, new(*MessageError)) {
			t.Errorf("%s: %v", name, err)
		}
	}
	// A core never responds to a kind that it does not serve, so a peer must not be able to forward one.
	if _, err := DecodeOp(encodeMulti(KindMultiRead, read)); err == nil {
		t.Error("DecodeOp accepted a multi-key request")
	}
}

func TestIndependentBatchNeedsOnePartition(t *testing.T) {
	op := Op{Kind: KindBatch, Independent: true, Key: []byte("a")}
	var same, other []byte
	for i := 0; same == nil || other == nil; i++ {
		if key := []byte{'b', byte(i), byte(i >> 8)}; ring.PartitionOf(key) == ring.PartitionOf(op.Key) {
			same = key
		} else {
			other = key
		}
	}
	for _, c := range []struct {
		key     []byte
		isValid bool
	}{{same, true}, {other, false}, {op.Key, false}} {
		if op.Others = []Write{{Key: c.key}}; (op.Check() == nil) != c.isValid {
			t.Errorf("with %q: %v", c.key, op.Check())
		}
	}
}

func TestMultiKeyResponseIsBounded(t *testing.T) {
	large, small := make([]byte, MaxMultiBytes*2/3), []byte{byte(StatusOK)}
	responses := append(slices.Repeat([][]byte{large}, 20), small)
	for kind, kept := range map[Kind]int{KindMultiRead: 1, KindMultiWrite: 6} {
		msg := AppendMultiResponse(nil, kind, responses)
		got, err := DecodeMultiResponse(msg[1:], kind, len(responses))
		if err != nil || len(msg) > MaxMessageBytes || !bytes.Equal(got[20], small) || len(got[kept-1]) != len(large) {
			t.Fatalf("%v: %d bytes, %v", kind, len(msg), err)
		}
		for _, resp := range got[kept:20] {
			_, err := DecodeResponse(resp)
			if kind == KindMultiRead && len(resp) > 0 || kind == KindMultiWrite && !errors.Is(err, ErrInDoubt) {
				t.Fatalf("%v: an element that does not fit has %d bytes and the error %v", kind, len(resp), err)
			}
		}
	}
}

// FuzzMultiKey checks that each decoder accepts only the canonical encoding of what it returns.
func FuzzMultiKey(f *testing.F) {
	group := Op{Kind: KindBatch, Independent: true, Key: []byte("k"), Others: []Write{{Key: []byte("j")}}}
	f.Add(encodeMulti(KindMultiRead, (&Op{Kind: KindRead, Key: []byte("k")}).Encode()), 1)
	f.Add(encodeMulti(KindMultiWrite, group.Encode(), group.Encode()), 2)
	f.Add(AppendDigestRequest([]byte{byte(KindDigest)}, 5, [][]byte{[]byte("j")}), 1)
	f.Add([]byte{1, 0, 0}, 2)
	f.Fuzz(func(t *testing.T, msg []byte, n int) {
		if reqs, err := DecodeMulti(msg); err == nil && !bytes.Equal(encodeMulti(Kind(msg[0]), reqs...), msg) {
			t.Errorf("request %x has the elements %x", msg, reqs)
		}
		if epoch, keys, err := DecodeDigestRequest(msg); err == nil &&
			!bytes.Equal(AppendDigestRequest([]byte{byte(KindDigest)}, epoch, keys), msg) {
			t.Errorf("digest request %x has the keys %x", msg, keys)
		}
		for _, kind := range []Kind{KindMultiRead, KindMultiWrite} {
			resps, err := DecodeMultiResponse(msg, kind, n)
			if err == nil && (len(resps) != n || !bytes.Equal(encodeMulti(kind, resps...)[1:], msg)) {
				t.Errorf("response %x to %d requests has the elements %x", msg, n, resps)
			}
		}
	})
}
