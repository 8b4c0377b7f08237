package feed

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"time"

	"kvd/lsm/kv"
	"kvd/lsm/shellword"
	"kvd/replication/fields"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// This file has the messages between a watcher and the nodes. Each member keeps a journal, a log of
// the keys that change on its disk. A watcher sends a Request with its Position in each journal to
// one node, the coordinator. That node collects a Page from each member, and returns the pages in a
// Response, together with the Layout, which says which members own each partition. The watcher then
// reads the keys that the pages name. An entry is settled once such a read reflects its change.
//
// A marker is an entry that stands for the data of a moved partition instead of one key. In a scan,
// the members also list the keys that they have. The package comment explains both, and
// docs/reference/protocol.md specifies the encodings.

const (
	// MaxKeys limits the keys of a batch, and each of Page.Entries and Page.Listed.
	MaxKeys = 1024
	// MaxLargeKeys replaces MaxKeys after Request.SetLarge.
	MaxLargeKeys = 8 * MaxKeys
	// MaxWait limits how long a node holds a request of the kind wire.KindAwait, which is a long
	// poll for new journal entries.
	MaxWait = 30 * time.Second
	// MaxWaiting limits the number of such requests that a node holds.
	MaxWaiting = 4096
)

// ErrTooManyWatchers refuses a request of the kind wire.KindAwait.
var ErrTooManyWatchers = fmt.Errorf("%w: too many watchers are waiting for changes",
	wire.ErrOverloaded)

// CheckPrefix returns an error unless all keys with a prefix are in one named bucket.
func CheckPrefix(prefix []byte) error {
	if len(ring.BucketOf(prefix)) == 0 {
		return fmt.Errorf("%w: a watched prefix must begin with a bucket name and a slash, "+
			"as in config/", wire.ErrBadRequest)
	}
	return nil
}

// CheckFeed returns an error unless the bucket of a prefix is among the given feeds.
func CheckFeed(prefix []byte, feeds map[string]time.Duration) error {
	if err := CheckPrefix(prefix); err != nil {
		return err
	}
	if bucket := ring.BucketOf(prefix); feeds[string(bucket)] == 0 {
		name := fmt.Sprintf("%.256s", bucket)
		return fmt.Errorf("%w: bucket %q has no change feed; turn it on with: kvd bucket feed %s",
			wire.ErrBadRequest, name, shellword.Quote(name))
	}
	return nil
}

// Position is a place in the journal of one member.
type Position struct {
	Source        // the member and the ID of its disk
	After  uint64 // the last position that has been settled
}

// Request asks for a page of each journal, or waits until there is an entry after the positions.
type Request struct {
	Wait      time.Duration // for wire.KindAwait; see also SetLarge
	Layout    uint64        // the ID of the Layout that the watcher has
	Positions []Position
	Scanning  Set     // partitions whose keys the members must list, in Page.Listed
	ScanFrom  ScanKey // where that listing begins
}

// largeMark is the value of Request.Wait that asks for large pages. Wait has no other meaning in a
// request for pages.
const largeMark = time.Millisecond

// SetLarge asks for large pages, with which a distant watcher needs fewer round trips.
func (r *Request) SetLarge() { r.Wait = largeMark }

// PageLimits returns the limits of a page for a node that stores every key, such as a standalone
// node. A member that stores a fraction of the keys scales them down by that fraction.
func (r *Request) PageLimits() (entries, bytes int) {
	if r.Wait == largeMark {
		return MaxLargeKeys, 4 * wire.MaxPageBytes
	}
	return MaxKeys, wire.MaxPageBytes
}

// For returns the part of the request that concerns one member.
func (r Request) For(node uint32) Request {
	all := r.Positions
	r.Positions = nil
	for i := range all {
		if all[i].Node == node {
			r.Positions = all[i : i+1]
		}
	}
	return r
}

// After returns the watcher's position in the journal on a disk, which is 0 for an unknown disk.
func (r *Request) After(disk uint64) (position uint64, isKnown bool) {
	for _, p := range r.Positions {
		if p.Disk == disk {
			return p.After, true
		}
	}
	return 0, false
}

// Encode returns the encoded request.
func (r *Request) Encode() []byte {
	b := binary.AppendUvarint(nil, uint64(r.Wait.Milliseconds()))
	b = binary.LittleEndian.AppendUint64(b, r.Layout)
	b = binary.AppendUvarint(b, uint64(len(r.Positions)))
	for _, p := range r.Positions {
		b = appendPosition(b, p)
	}
	b = appendSet(b, r.Scanning)
	return fields.AppendField(b, r.ScanFrom)
}

// DecodeRequest decodes a request, which does not alias b. It shortens a wait to MaxWait.
func DecodeRequest(b []byte) (r Request, err error) {
	d := decode(b)
	r.Wait = time.Duration(min(d.Uvarint(), uint64(MaxWait.Milliseconds()))) * time.Millisecond
	r.Layout = d.Fixed64()
	for range d.count(ring.MaxMembers) {
		r.Positions = append(r.Positions, d.position())
	}
	r.Scanning = d.set()
	r.ScanFrom = bytes.Clone(d.scanKey())
	return r, d.end("journal request")
}

// ScanKey is a place in a scan: a big-endian partition number, and a key of that partition. A
// standalone node keeps all keys in order, and uses partition 0 for them. An empty ScanKey is the
// beginning or the end of a scan.
type ScanKey []byte

// NewScanKey returns the place of a key.
func NewScanKey(part ring.Partition, key []byte) ScanKey {
	return append(binary.BigEndian.AppendUint16(nil, uint16(part)), key...)
}

// Split returns the partition and the key, which are zero at the beginning.
func (k ScanKey) Split() (ring.Partition, []byte) {
	if len(k) == 0 {
		return 0, nil
	}
	return ring.Partition(binary.BigEndian.Uint16(k)), k[2:]
}

// Page is the response of one member: a part of its journal and, during a scan, of its keys.
type Page struct {
	Source        // the member and the ID of its disk
	Layout uint64 // the ID of the member's Layout; 0 if it changed while the page was read
	// Incomplete has the partitions of which the member may lack data, or that it could not list.
	Incomplete Set

	IsGap   bool    // entries after the requested position are gone
	Entries []Entry // the changes of keys with the prefix, and all markers, up to End
	End     uint64  // the last position that the page covers
	Head    uint64  // the last position of the journal

	Listed   []Entry // the keys of the scan, in its order
	ListNext ScanKey // the first key that the page omits; empty if there is none
}

// SetReverted reports that the disk has been reverted to a state before the requested position. It
// is encoded as a gap with an End of 0, whereas other gaps end at the head.
func (p *Page) SetReverted() {
	p.IsGap = true
	p.End = 0
}

// IsReverted reports whether the member has called SetReverted.
func (p *Page) IsReverted() bool { return p.IsGap && p.End == 0 }

// Encode returns the encoded page.
func (p *Page) Encode() []byte {
	b := appendPosition(nil, Position{p.Source, p.End})
	b = binary.AppendUvarint(b, p.Head-p.End)
	b = binary.LittleEndian.AppendUint64(b, p.Layout)
	b = appendSet(b, p.Incomplete)
	b = appendBool(b, p.IsGap)
	b = binary.AppendUvarint(b, uint64(len(p.Entries)))
	for i := range p.Entries {
		b = binary.AppendUvarint(b, p.End-p.Entries[i].Position)
		b = p.Entries[i].AppendTo(b)
	}
	b = binary.AppendUvarint(b, uint64(len(p.Listed)))
	for i := range p.Listed {
		b = p.Listed[i].AppendTo(b)
	}
	return fields.AppendField(b, p.ListNext)
}

func (d *decoder) page() (p Page) {
	at := d.position()
	p.Source = at.Source
	p.End = at.After
	p.Head = p.End + d.Uvarint()
	p.Layout = d.Fixed64()
	p.Incomplete = d.set()
	p.IsGap = d.bool()

	for range d.count(MaxLargeKeys) {
		position := p.End - d.Uvarint()
		e := d.entry()
		e.Position = position
		p.Entries = append(p.Entries, e)
	}

	for range d.count(MaxLargeKeys) {
		e := d.entry()
		if e.IsMarker() {
			d.Fail("a scan lists a marker")
		}
		p.Listed = append(p.Listed, e)
	}
	p.ListNext = d.scanKey()
	return p
}

// History identifies the data that a cursor refers to.
type History struct {
	Cluster      uint64 // the cluster ID, or the database ID of a standalone node
	IsStandalone bool
	// Generation changes when the data is restored or forcibly recovered, and with ring.LastLoss.
	Generation uint64
	// Policy is how the bucket resolves concurrent writes. A new policy changes what reads return,
	// without any write.
	Policy version.Policy
}

// Identity returns a string that changes with the cluster or the generation.
func (h History) Identity() string { return fmt.Sprintf("%016x-%x", h.Cluster, h.Generation) }

func (h History) appendTo(b []byte) []byte {
	b = binary.LittleEndian.AppendUint64(b, h.Cluster)
	b = appendBool(b, h.IsStandalone)
	b = binary.AppendUvarint(b, h.Generation)
	return append(b, byte(h.Policy))
}

func (d *decoder) history() History {
	return History{Cluster: d.Fixed64(), IsStandalone: d.bool(), Generation: d.Uvarint(),
		Policy: version.Policy(d.Byte())}
}

// Response has the pages of the members that have responded.
type Response struct {
	History
	Millis int64 // the coordinator's wall clock
	Layout *Layout
	Pages  []Page
}

// Reach returns how many members have sent a page, and how many there are.
func (r *Response) Reach() (reached, members int) { return len(r.Pages), len(r.Layout.members) }

// AppendResponse appends a response without its pages to dst. It omits the layout if the watcher
// has it. The caller then appends the result of Page.Encode for each page.
func AppendResponse(dst []byte, r *Response, request *Request) []byte {
	dst = r.History.appendTo(append(dst, byte(wire.StatusOK)))
	dst = binary.AppendUvarint(dst, uint64(max(r.Millis, 0)))
	hasLayout := r.Layout.ID != request.Layout
	dst = appendBool(dst, hasLayout)
	if hasLayout {
		dst = r.Layout.appendTo(dst)
	}
	return dst
}

// DecodeResponse decodes a response body, which the result aliases. known is the layout that the
// request has named, or nil.
func DecodeResponse(body []byte, known *Layout) (*Response, error) {
	d := decode(body)
	r := &Response{History: d.history(), Millis: int64(d.Uvarint()), Layout: known}
	if d.bool() {
		r.Layout = d.layout()
	}
	if r.Layout == nil {
		d.Fail("no layout")
	}
	for len(d.Rest) > 0 && d.Reason == "" && len(r.Pages) < ring.MaxMembers {
		r.Pages = append(r.Pages, d.page())
	}
	return r, d.end("journal response")
}

func appendPosition(b []byte, p Position) []byte {
	b = binary.LittleEndian.AppendUint32(b, p.Node)
	b = binary.LittleEndian.AppendUint64(b, p.Disk)
	return binary.LittleEndian.AppendUint64(b, p.After)
}

func appendBool(b []byte, is bool) []byte {
	if is {
		return append(b, 1)
	}
	return append(b, 0)
}

// decoder adds the field types of this package to fields.Decoder.
type decoder struct{ fields.Decoder }

func decode(b []byte) decoder { return decoder{fields.Decoder{Rest: b}} }

func (d *decoder) position() Position {
	return Position{Source{Node: d.Fixed32(), Disk: d.Fixed64()}, d.Fixed64()}
}

func (d *decoder) bool() bool {
	b := d.Byte()
	if b > 1 {
		d.Fail("invalid flag")
	}
	return b == 1
}

// count reads the length of a list, each of whose elements takes at least one byte.
func (d *decoder) count(limit int) int {
	n := d.Uvarint()
	if n > uint64(min(limit, len(d.Rest))) {
		d.Fail("list is too long")
		return 0
	}
	return int(n)
}

func (d *decoder) scanKey() ScanKey {
	k := d.Field()
	isBadSize := len(k) == 1 || len(k) > 2+kv.MaxKeyBytes
	if isBadSize || (len(k) > 1 && binary.BigEndian.Uint16(k) >= ring.Partitions) {
		d.Fail("invalid scan position")
		return nil
	}
	return k
}

// end returns the error of the decoder, which must have consumed its input.
func (d *decoder) end(what string) error {
	if d.Reason == "" && len(d.Rest) > 0 {
		d.Fail("trailing bytes")
	}
	if d.Reason != "" {
		return fmt.Errorf("%w: invalid %s: %s", wire.ErrBadRequest, what, d.Reason)
	}
	return nil
}
