package wire

// The functions in this file visit the parts of a request without allocating, so that a node can
// check permissions before it executes the request. They read the same fields as the decoders, but
// do not enforce their limits. They stop at the first error of visit and return it. If the request
// is malformed they return a *MessageError, possibly after some calls of visit.

// EachKey calls visit with each key of a KindApply, KindBatch or KindDigest request.
func EachKey(msg []byte, visit func(key []byte) error) error {
	d := Decode(msg)
	kind := Kind(d.Byte())
	switch kind {
	case KindApply:
		d.Durability()
	case KindBatch:
		d.Uvarint() // epoch
		d.batchHeader(new(Op))
	case KindDigest:
		d.Uvarint() // epoch
	default:
		d.Fail(unknownKind)
	}

	for len(d.Rest) > 0 {
		var key []byte
		if kind == KindDigest {
			key = d.Field()
		} else {
			key = d.write().Key
		}
		if d.Reason != "" {
			break
		}
		if err := visit(key); err != nil {
			return err
		}
	}

	return d.errorOf(kind)
}

// EachRequest calls visit with each request in a KindMultiRead or KindMultiWrite request.
func EachRequest(msg []byte, visit func(req []byte) error) error {
	d := Decode(msg)
	kind := Kind(d.Byte())
	if kind != KindMultiRead && kind != KindMultiWrite {
		d.Fail(unknownKind)
	}
	for len(d.Rest) > 0 {
		req := d.Field()
		if len(req) == 0 || !kind.carries(Kind(req[0])) {
			d.Fail("it contains a request of the wrong kind")
		} else if err := visit(req); err != nil {
			return err
		}
	}
	return d.errorOf(kind)
}

// errorOf returns the decoder's failure as the error for a message of the given kind, or nil.
func (d *Decoder) errorOf(kind Kind) error {
	if d.Reason == "" {
		return nil
	}
	return &MessageError{Kind: kind, Reason: d.Reason}
}
