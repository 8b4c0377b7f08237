package wire

import (
	"bytes"
	"encoding/binary"

	"kvd/replication/fields"
	"kvd/replication/version"
)

// A client scans a key range with a series of requests. The response to each is a page: some of the
// keys in scan order, with their values, and the key at which the scan continues. There are two
// formats:
//
//   - A page of a standalone node (KindScan) has one value for each key. [AppendEntry] writes it,
//     and [Page] reads it.
//   - A page of a cluster (KindPage) may have several concurrent values for a key. [AppendPair]
//     writes it, and [ClusterPage] reads it.
//
// A page of a standalone node has this encoding after the status byte:
//
//	( uvarint klen >= 1 | key [ | uvarint vlen | value ] )* | 00 | uvarint nextlen | next
//
// next is the key at which the following page starts, or empty after the last page. In a page of a
// cluster, each key is followed by the number of its values, the values, and their expiry times if
// the request has TellExpiry.

// AppendEntry appends a key-value pair to a page of a standalone node.
func AppendEntry(dst, key, value []byte, keysOnly bool) []byte {
	dst = fields.AppendField(dst, key)
	if !keysOnly {
		dst = fields.AppendField(dst, value)
	}
	return dst
}

// AppendPair appends a key and its values to a page of a cluster. With tellExpiry, it also appends
// the stored expiry time of each value.
func AppendPair(dst, key []byte, values []version.Sibling, tellExpiry bool) []byte {
	dst = appendValues(fields.AppendField(dst, key), values)
	if tellExpiry {
		dst = appendExpiry(dst, values)
	}
	return dst
}

// AppendPair is like the function [AppendPair], for the page request o. If o has TellExpiry, the
// expiry times follow the values, in one of two forms:
//
//   - Normally they are the stored times.
//   - With HidesExpiry, a time that comes from the default TTL of a cache bucket is sent as 0,
//     which means no expiry. A client that rewrites the key then renews that TTL instead of
//     preserving the old time; see [version.Sibling.VisibleExpiry].
func (o *Op) AppendPair(dst, key []byte, values []version.Sibling) []byte {
	dst = fields.AppendField(dst, key)
	if o.OmitsValues {
		dst = binary.AppendUvarint(dst, uint64(len(values)))
		dst = append(dst, make([]byte, len(values))...) // their lengths
	} else {
		dst = appendValues(dst, values)
	}

	switch {
	case o.TellExpiry && o.HidesExpiry:
		for i := range values {
			dst = binary.AppendUvarint(dst, values[i].VisibleExpiry())
		}
	case o.TellExpiry:
		dst = appendExpiry(dst, values)
	}
	return dst
}

func appendValues(dst []byte, values []version.Sibling) []byte {
	dst = binary.AppendUvarint(dst, uint64(len(values)))
	for _, v := range values {
		dst = fields.AppendField(dst, v.Value)
	}
	return dst
}

// AppendPageEnd appends the key at which the next page starts.
func AppendPageEnd(dst, next []byte) []byte {
	return fields.AppendField(append(dst, 0), next)
}

// Page iterates over the entries of a page. Key and Value alias the page.
type Page struct {
	d          Decoder
	keysOnly   bool
	Key, Value []byte
	following  []byte // start of the next page, once Next returned false without an error
}

// ReadPage returns an iterator over a page of a standalone node. keysOnly must match the request.
func ReadPage(body []byte, keysOnly bool) Page {
	return Page{d: Decode(body), keysOnly: keysOnly}
}

// Next advances to the next entry. It returns false at the end of the page or on malformed data.
func (p *Page) Next() bool {
	p.Key = p.d.Field()
	if p.d.Reason != "" {
		return false
	}
	if len(p.Key) == 0 {
		p.following = p.d.Field()
		if p.d.Reason == "" && len(p.d.Rest) > 0 {
			p.d.Fail("trailing bytes")
		}
		return false
	}
	if !p.keysOnly {
		p.Value = p.d.Field()
	}
	return p.d.Reason == ""
}

// Err returns a *MessageError if Next has found malformed data.
func (p *Page) Err() error {
	if p.d.Reason == "" {
		return nil
	}
	return &MessageError{Kind: KindScan, Reason: p.d.Reason}
}

// MeasurePage returns the number of entries in a page and a copy of the key that follows it, or nil
// after the last page. The parameter lower is the key at which the request began. Every page but
// the last must have an entry and advance the scan beyond that key. It is malformed otherwise, so a
// client can never loop forever.
func MeasurePage(body []byte, keysOnly bool, lower []byte) (int, []byte, error) {
	p := ReadPage(body, keysOnly)
	count := 0
	for p.Next() {
		count++
	}
	if err := p.Err(); err != nil {
		return 0, nil, err
	}
	if len(p.following) == 0 {
		return count, nil, nil
	}
	if count == 0 || string(p.following) <= string(lower) {
		return 0, nil, &MessageError{Kind: KindScan, Reason: "page does not advance"}
	}
	return count, append([]byte(nil), p.following...), nil
}

// ClusterPage iterates over the keys and values in a page of a cluster. They alias the page, and
// Values is valid until the next call.
type ClusterPage struct {
	d         Decoder
	Key       []byte
	Values    [][]byte
	Expires   []uint64 // expiry times of the values, if the page has them
	hasExpiry bool
	following []byte // start of the next page, once Next returned false
}

// ReadClusterPage returns an iterator over a page. tellExpiry must match the request.
func ReadClusterPage(body []byte, tellExpiry bool) ClusterPage {
	return ClusterPage{d: Decode(body), hasExpiry: tellExpiry}
}

// Next advances to the next key. It returns false at the end of the page or on malformed data;
// validate the page with MeasureClusterPage first.
func (p *ClusterPage) Next() bool {
	p.Key = p.d.Field()
	p.Values = p.Values[:0]
	p.Expires = p.Expires[:0]
	if p.d.Reason != "" {
		return false
	}

	if len(p.Key) == 0 {
		p.following = p.d.Field()
		if p.d.Reason == "" && len(p.d.Rest) > 0 {
			p.d.Fail("trailing bytes")
		}
		return false
	}

	p.Values = p.d.values(p.Values)
	if p.hasExpiry {
		p.Expires = p.d.expiries(p.Expires, len(p.Values))
	}
	return p.d.Reason == ""
}

// MeasureClusterPage returns the number of keys in a page and the start of the next page. The
// parameter lower is the key at which the request began. A page that does not advance the scan
// beyond it is malformed, so a client can never loop forever. Unlike in [MeasurePage], a page may
// advance without any keys, because the range that it covers may hold only tombstones.
func MeasureClusterPage(body, lower []byte, tellExpiry bool) (count int, following []byte,
	err error) {
	p := ReadClusterPage(body, tellExpiry)
	for p.Next() {
		count++
	}
	switch {
	case p.d.Reason != "":
		return 0, nil, &MessageError{Kind: KindPage, Reason: p.d.Reason}
	case len(p.following) > 0 && bytes.Compare(p.following, lower) <= 0:
		return 0, nil, &MessageError{Kind: KindPage, Reason: "page does not advance"}
	}
	return count, p.following, nil
}

// AdvancePage validates the response body of the page request op, and narrows the range of op to
// the keys that remain. It returns the number of keys in the page, and whether any may remain.
func AdvancePage(op *Op, body []byte) (count int, hasMore bool, err error) {
	// MeasureClusterPage can check the progress only of a forward scan. The nil bound disables that
	// check, and the cases below make it for both directions.
	count, next, err := MeasureClusterPage(body, nil, op.TellExpiry)

	// op outlives the page. A bound that points into body would keep the whole page in memory,
	// although the scan has returned that memory to its budget.
	next = bytes.Clone(next)

	switch {
	case len(next) == 0:
		return count, false, err
	case !op.Reverse && bytes.Compare(next, op.Lower) > 0:
		op.Lower = next
	case op.Reverse && (len(op.Upper) == 0 || bytes.Compare(next, op.Upper) < 0):
		op.Upper = next
	default:
		return 0, false, &MessageError{Kind: KindPage, Reason: "page does not advance"}
	}
	return count, true, nil
}
