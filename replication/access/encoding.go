package access

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"math"
	"math/bits"

	"kvd/replication/fields"
)

// A Policy has this encoding, which is canonical:
//
//	format u8 (1) | version uvarint | enabled u8 | users uvarint | the users, by name
//
// A user is:
//
//	name field | flags u8 | [token hash 32] | [previous hash 32 | its expiry uvarint] |
//	grants uvarint | for each, by prefix: prefix field | rights u8
//
// A field is a uvarint length followed by that many bytes. The flags say which of the parts in
// brackets are present. The previous hash is that of a replaced token, which stays valid until its
// expiry.
const (
	policyFormat = 1

	flagAdmin    = 1 << 0
	flagToken    = 1 << 1
	flagPrevious = 1 << 2
)

// Encode returns the stored form of p.
func (p *Policy) Encode() []byte {
	b := binary.AppendUvarint(append(make([]byte, 0, p.encodedBytes()), policyFormat), p.Version())
	b = binary.AppendUvarint(append(b, flagIf(p.Enabled(), 1)), uint64(p.Len()))
	for _, u := range p.all() {
		b = u.appendTo(b)
	}
	return b
}

// encodedBytes is the size that counts against maxPolicyBytes: that of the encoding with the
// longest possible version number. Every change increases the version, so with the actual number
// even a removal could exceed the limit.
func (p *Policy) encodedBytes() int {
	// The format and enabled bytes, the version, and the number of users as a uvarint.
	n := 2 + binary.MaxVarintLen64 + (bits.Len(uint(p.Len())|1)+6)/7
	var scratch []byte
	for _, u := range p.all() {
		scratch = u.appendTo(scratch[:0])
		n += len(scratch)
	}
	return n
}

func flagIf(isSet bool, flag byte) byte {
	if isSet {
		return flag
	}
	return 0
}

func (u *user) appendTo(b []byte) []byte {
	b = append(binary.AppendUvarint(b, uint64(len(u.name))), u.name...)
	b = append(b, flagIf(u.isAdmin, flagAdmin)|flagIf(!u.token.IsZero(), flagToken)|
		flagIf(!u.previous.IsZero(), flagPrevious))
	if !u.token.IsZero() {
		b = append(b, u.token[:]...)
	}
	if !u.previous.IsZero() {
		b = binary.AppendUvarint(append(b, u.previous[:]...), uint64(u.previousEnd))
	}
	b = binary.AppendUvarint(b, uint64(len(u.grants)))
	for _, g := range u.grants {
		b = append(fields.AppendField(b, g.Prefix), byte(g.Rights))
	}
	return b
}

// DecodePolicy decodes and validates the result of [Policy.Encode]. It does not retain b.
func DecodePolicy(b []byte) (*Policy, error) {
	if len(b) > maxPolicyBytes {
		return nil, fmt.Errorf("invalid user policy: %d bytes exceed the limit", len(b))
	}

	d := fields.Decoder{Rest: bytes.Clone(b)}
	if d.Byte() != policyFormat {
		d.Fail("unknown format")
	}

	p := &Policy{version: d.Uvarint()}
	enabled := d.Byte()
	n := d.Uvarint()
	p.enabled = enabled == 1
	if enabled > 1 || n > MaxUsers {
		d.Fail("invalid header")
	}
	for ; n > 0 && d.Reason == ""; n-- {
		p.users = append(p.users, decodeUser(&d))
	}
	if len(d.Rest) > 0 {
		d.Fail("trailing bytes")
	}

	if d.Reason == "" {
		if err := p.index(); err != nil {
			d.Fail(err.Error())
		}
	}

	if d.Reason != "" {
		return nil, fmt.Errorf("invalid user policy: %s", d.Reason)
	}
	return p, nil
}

func decodeUser(d *fields.Decoder) *user {
	u := &user{name: string(d.Field())}
	flags := d.Byte()
	if CheckName(u.name) != nil || flags&^(flagAdmin|flagToken|flagPrevious) != 0 {
		d.Fail("invalid user")
	}

	u.isAdmin = flags&flagAdmin != 0
	if flags&flagToken != 0 {
		copy(u.token[:], d.Take(len(u.token)))
		if u.token.IsZero() {
			d.Fail("empty token hash")
		}
	}

	if flags&flagPrevious != 0 {
		copy(u.previous[:], d.Take(len(u.previous)))
		end := d.Uvarint()
		u.previousEnd = int64(end)
		if u.previous.IsZero() || end == 0 || end > math.MaxInt64 {
			d.Fail("invalid previous token")
		}
	}

	for n := d.Uvarint(); n > 0 && d.Reason == ""; n-- {
		g := Grant{Prefix: d.Field(), Rights: Right(d.Byte())}
		last := len(u.grants) - 1
		exceedsLimit := n > MaxGrants || len(g.Prefix) > MaxPrefixBytes
		isOutOfOrder := last >= 0 && bytes.Compare(u.grants[last].Prefix, g.Prefix) >= 0
		if exceedsLimit || !g.Rights.isValid() || isOutOfOrder {
			d.Fail("invalid grant")
		}
		u.grants = append(u.grants, g)
	}
	return u
}
