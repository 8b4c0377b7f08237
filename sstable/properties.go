package sstable

import (
	"encoding/binary"
	"fmt"
)

// Properties describe a table. They are stored in their own section as numbered fields, so that new
// properties can be added without making tables unreadable for older versions.
type Properties struct {
	Meta
	Blocks     uint64 // data blocks
	DataBytes  uint64 // data blocks in the file, with trailers
	BlockBytes uint64 // data blocks before compression, without trailers
	FilterKeys uint64 // distinct user keys; 0 in some tables without a filter
}

// Property numbers. On disk: number<<1 | required. A reader refuses a required number that it does
// not know and skips an optional one.
const (
	propSmallestUser = iota + 1
	propSmallestTrailer
	propLargestUser
	propLargestTrailer
	propMinSeq
	propMaxSeq
	propEntries
	propTombstones
	propRawBytes
	propBlocks
	propDataBytes
	propBlockBytes
	propFilterKeys
	propEnd // every table has the properties above; those below are extensions

	// propCompress is optional and empty. It marks a table written with compression enabled, which
	// is the opposite of Meta.Raw.
	propCompress = propEnd
	// propReclaimable, optional, is Meta.Reclaimable if that is not 0: the estimated bytes that
	// merging this table with older ones would reclaim. See Writer.AddReclaimable.
	propReclaimable = propEnd + 1
	// propCleared, optional, is Meta.Cleared if that is not 0; see Writer.Clear.
	propCleared = propEnd + 2
	// propZstd is empty, and present if Meta.Zstd is set. It is marked as required.
	propZstd = propEnd + 3
	// propExpiry is Meta.Expiry as four u64, if that is not zero. It is marked as required.
	propExpiry = propEnd + 4
	// propReferenced is Meta.ReferencedBytes, if that is not 0. It is marked as required.
	propReferenced = propEnd + 5
	// propValueFile is empty, and present if Meta.IsValueFile is set. It is marked as required.
	propValueFile = propEnd + 6
	// propExpiring, optional, is Meta.ExpiringBytes if that is not 0.
	propExpiring = propEnd + 7
)

// keyField and numberField return the field for property i, or nil if it has another type.
func (p *Properties) keyField(i uint64) *[]byte {
	switch i {
	case propSmallestUser:
		return &p.Smallest.User
	case propLargestUser:
		return &p.Largest.User
	}
	return nil
}

func (p *Properties) numberField(i uint64) *uint64 {
	switch i {
	case propSmallestTrailer:
		return &p.Smallest.Trailer
	case propLargestTrailer:
		return &p.Largest.Trailer
	case propMinSeq:
		return (*uint64)(&p.MinSeq)
	case propMaxSeq:
		return (*uint64)(&p.MaxSeq)
	case propEntries:
		return &p.Entries
	case propTombstones:
		return &p.Tombstones
	case propRawBytes:
		return &p.RawBytes
	case propBlocks:
		return &p.Blocks
	case propDataBytes:
		return &p.DataBytes
	case propBlockBytes:
		return &p.BlockBytes
	case propFilterKeys:
		return &p.FilterKeys
	}

	return nil
}

// appendProperties appends the section: per property, in ascending order, uvarint number<<1 |
// required, uvarint length, and that many bytes: a key, or a number as uvarint.
func appendProperties(b []byte, p *Properties) []byte {
	for i := uint64(1); i < propEnd; i++ {
		b = binary.AppendUvarint(b, i<<1|1)
		if key := p.keyField(i); key != nil {
			b = binary.AppendUvarint(b, uint64(len(*key)))
			b = append(b, *key...)
			continue
		}
		v := *p.numberField(i)
		b = binary.AppendUvarint(b, uint64(uvarintLen(v)))
		b = binary.AppendUvarint(b, v)
	}

	if !p.Raw {
		b = append(binary.AppendUvarint(b, propCompress<<1), 0)
	}

	b = appendNonzero(b, propReclaimable<<1, p.Reclaimable)
	b = appendNonzero(b, propCleared<<1, uint64(p.Cleared))
	if p.Zstd {
		b = append(binary.AppendUvarint(b, propZstd<<1|1), 0)
	}

	b = appendExpiry(b, p.Expiry)
	b = appendNonzero(b, propReferenced<<1|1, p.ReferencedBytes)
	if p.IsValueFile {
		b = append(binary.AppendUvarint(b, propValueFile<<1|1), 0)
	}
	return appendNonzero(b, propExpiring<<1, p.ExpiringBytes)
}

// appendNonzero appends a numeric property unless it is 0.
func appendNonzero(b []byte, tag, v uint64) []byte {
	if v == 0 {
		return b
	}
	b = binary.AppendUvarint(b, tag)
	b = binary.AppendUvarint(b, uint64(uvarintLen(v)))
	return binary.AppendUvarint(b, v)
}

// decodeProperties parses a section whose checksum was verified. It copies what it keeps. The
// reason is empty on success.
func decodeProperties(b []byte) (p Properties, reason string) {
	number := uint64(0)
	known := 0
	p.Raw = true // unless propCompress is present
	for len(b) > 0 {
		tag, tagBytes := uvarint(b)
		length, lengthBytes := uvarint(b[tagBytes:])
		header := tagBytes + lengthBytes
		isComplete := tagBytes > 0 && lengthBytes > 0 && length <= uint64(len(b)-header)
		if !isComplete || tag>>1 <= number { // the numbers must ascend
			return p, "malformed properties"
		}

		value := b[header:][:length]
		b = b[header:][length:]
		number = tag >> 1
		if number >= propEnd {
			isUnderstood := p.setExtension(number, value)
			if isRequired := tag&1 != 0; isRequired && !isUnderstood {
				return p, fmt.Sprintf("required property %d is not supported by this build", number)
			}
			continue
		}

		known++
		if reason := p.set(number, value); reason != "" {
			return p, reason
		}
	}

	if known != propEnd-1 {
		return p, "missing properties"
	}

	switch {
	case p.Entries == 0, p.Tombstones > p.Entries, p.MinSeq > p.MaxSeq, p.MaxSeq > SeqMax,
		Compare(p.Smallest, p.Largest) > 0, p.FilterKeys > p.Entries, p.Blocks > p.Entries:
		return p, "invalid properties"
	}

	// Shadowed is not stored. Every entry beyond the first of its user key is shadowed.
	if p.FilterKeys > 0 {
		p.Shadowed = p.Entries - p.FilterKeys
	}

	// A table without propCompress still counts as compressed if its blocks have shrunk.
	p.Raw = p.Raw && p.DataBytes >= p.BlockBytes // with trailers, uncompressed data is larger
	return p, ""
}

// set fills property i from its bytes.
func (p *Properties) set(i uint64, value []byte) (reason string) {
	if key := p.keyField(i); key != nil {
		if len(value) > MaxKeyBytes {
			return "key in properties is too long"
		}
		*key = append([]byte{}, value...)
		return ""
	}
	v, n := uvarint(value)
	if n == 0 || n != len(value) {
		return "malformed number in properties"
	}
	*p.numberField(i) = v
	return ""
}

// setExtension is like set, for the properties that only some tables have. It reports whether it
// has understood the property.
func (p *Properties) setExtension(i uint64, value []byte) bool {
	switch v, _ := uvarint(value); i {
	case propCompress:
		p.Raw = false
	case propReclaimable:
		p.Reclaimable = v
	case propCleared:
		p.Cleared = Seq(v)
	case propExpiring:
		p.ExpiringBytes = v
	case propZstd:
		p.Zstd = true
	case propReferenced:
		p.ReferencedBytes = v
	case propValueFile:
		p.IsValueFile = true
	case propExpiry:
		expiry, ok := decodeExpiry(value)
		p.Expiry = expiry
		return ok
	default:
		return false
	}

	return true
}
