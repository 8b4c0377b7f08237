package wire

import (
	"fmt"

	"kvd/replication/fields"
)

// A multi-key request is an envelope of ordinary requests: reads in a KindMultiRead, and writes and
// batches in a KindMultiWrite. The node executes them independently and in no particular order. The
// response has the ordinary response to each of them, in the order of the requests:
//
//	request:  kind | ( request field )+
//	response: 00 | ( response field )+
//
// An empty field in the response means that the node has omitted a read to bound the size of the
// response. A response with another status than StatusOK means that nothing was executed.

const (
	// MaxMultiKeys limits the requests in a multi-key request, and the keys of a KindDigest.
	MaxMultiKeys = 1024
	// MaxMultiWrites limits the writes of all requests in a KindMultiWrite. They are in flight
	// together, and each takes far more memory than its shortest encoding.
	MaxMultiWrites = 1 << 15
	// MaxMultiBytes limits the sum of the responses to the reads of a KindMultiRead.
	MaxMultiBytes = 1 << 20
	// maxMultiWriteBytes is the same limit for a KindMultiWrite. A write cannot be omitted, so its
	// limit is far above what ordinary causal contexts and error messages need.
	maxMultiWriteBytes = 4 << 20
)

var errResponseTooLarge = fmt.Errorf("%w: the response is too large", ErrInDoubt)

// DecodeMulti returns the requests in a multi-key request. They alias msg. It checks only their
// kinds and the number of writes, so that an invalid request fails alone when it is executed.
func DecodeMulti(msg []byte) (requests [][]byte, err error) {
	d := Decode(msg)
	kind := Kind(d.Byte())
	if kind != KindMultiRead && kind != KindMultiWrite {
		d.Fail(unknownKind)
	}
	requests = d.fieldList()
	writes := 0
	for _, req := range requests {
		if len(req) == 0 || !kind.carries(Kind(req[0])) {
			d.Fail("it contains a request of the wrong kind")
			break
		}
		writes += writesOf(req)
	}
	if writes > MaxMultiWrites {
		d.Fail(fmt.Sprintf("it has more than %d writes; send fewer at once", MaxMultiWrites))
	}
	if d.Reason != "" {
		return nil, &MessageError{Kind: kind, Reason: d.Reason}
	}
	return requests, nil
}

// writesOf returns how many writes decoding a request yields, without allocating them.
func writesOf(req []byte) int {
	d := Decode(req)
	switch Kind(d.Byte()) {
	case KindWrite:
		return 1
	case KindBatch:
		d.Uvarint() // epoch
		d.batchHeader(new(Op))
		return d.countWrites(MaxBatchWrites)
	}
	return 0
}

// carries reports whether a multi-key request of kind k may contain a request of kind element.
func (k Kind) carries(element Kind) bool {
	if k == KindMultiRead {
		return element == KindRead
	}
	return element == KindWrite || element == KindBatch
}

// fieldList reads 1 to MaxMultiKeys fields, up to the end of the message.
func (d *Decoder) fieldList() [][]byte {
	n := 0
	for counter := *d; len(counter.Rest) > 0 && n <= MaxMultiKeys; n++ {
		counter.Field()
	}
	if n == 0 || n > MaxMultiKeys {
		d.Fail(fmt.Sprintf("it must have 1 to %d elements", MaxMultiKeys))
		return nil
	}
	list := make([][]byte, n)
	for i := range list {
		list[i] = d.Field()
	}
	return list
}

// AppendMultiResponse appends the response to a multi-key request of the given kind. responses has
// one element per request, which is empty for a read that was not executed. To bound the size, it
// omits the reads that do not fit, and reports the writes that do not fit as in doubt.
func AppendMultiResponse(dst []byte, kind Kind, responses [][]byte) []byte {
	remaining := MaxMultiBytes
	substitute := []byte(nil)
	if kind == KindMultiWrite {
		remaining = maxMultiWriteBytes
		substitute = AppendText(nil, StatusInDoubt, errResponseTooLarge)
	}

	dst = append(dst, byte(StatusOK))
	for _, resp := range responses {
		if len(resp) > remaining {
			resp = substitute
		} else {
			remaining -= len(resp)
		}
		dst = fields.AppendField(dst, resp)
	}
	return dst
}

// DecodeMultiResponse decodes the response body of a multi-key request with n keys. Each result is
// an argument for [DecodeResponse], or empty if the node has omitted the read. The results alias
// body.
func DecodeMultiResponse(body []byte, kind Kind, n int) (responses [][]byte, err error) {
	d := Decode(body)
	responses = d.fieldList()
	if len(responses) != n {
		d.Fail(fmt.Sprintf("%d responses to %d requests", len(responses), n))
	}
	for _, resp := range responses {
		if len(resp) == 0 && kind == KindMultiWrite {
			d.Fail("a write has no response")
		}
	}
	if d.Reason != "" {
		return nil, &MessageError{Kind: kind, Reason: d.Reason}
	}
	return responses, nil
}
