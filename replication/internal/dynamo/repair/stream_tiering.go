package repair

import (
	"bytes"

	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
)

// With tiering, a node keeps cold SSTables in an object store such as S3. The keys and values in
// those SSTables are called remote. When a partition is streamed (stream.go), the same data should
// become remote on the receiver. The sender therefore flags the remote entries of each page. The
// receiver finds runs, key ranges that are mostly remote, and keeps those ranges remote too.

// flagsRemote reports whether a page should flag its remote objects. A page that omits most of the
// data that was read does not, because it says nothing about the keys between its entries.
func (ss *streamSender) flagsRemote(receiver ring.NodeID, w *replica.Work) bool {
	return ss.env.Replica.HasRemoteTables() && ss.reports.HasTier(receiver) &&
		2*env.EntriesBytes(w.Result.Entries) > w.Result.Read
}

// coldBits returns a bitmap of the entries that are remote, least significant bit first.
func coldBits(entries []replica.Entry) []byte {
	bits := make([]byte, (len(entries)+7)/8)
	for i := range entries {
		if entries[i].Remote {
			bits[i/8] |= 1 << (i % 8)
		}
	}
	return bits
}

// A run ends only once the local entries that follow it outweigh the remote ones by 2 × runBound
// bytes, and it begins by the opposite rule. Each run becomes an SSTable, so it must not end at a
// single recently written entry.
const runBound = 32 << 10

// runFinder finds runs of remote objects in the pages of a stream. It keeps the balance of remote
// bytes against local bytes, clamped to ±runBound. When the balance crosses from one bound to the
// other, the run ends at the key at which the balance left the first bound. The zero value is at
// the start of a partition.
type runFinder struct {
	next     []byte // where the next page begins
	balance  int    // remote bytes minus local bytes, clamped
	side     int    // last bound reached: 1 remote, -1 local, 0 none yet
	boundary []byte // key at which the balance left that bound
	from     []byte // all keys before it have been reported
	bytes    int    // remote bytes since from
}

// page processes the next page, and returns the runs, or parts of runs, that are now certain.
func (f *runFinder) page(m *env.Message) (runs []replica.RemoteRange) {
	if m.Kind != env.MsgPulledCold {
		return nil
	}

	if !bytes.Equal(m.Key, f.next) { // a gap between pages; start afresh
		*f = runFinder{from: bytes.Clone(m.Key)}
	}

	f.next = bytes.Clone(m.Upper)
	report := func(upper []byte) {
		if len(upper) == 0 || bytes.Compare(f.from, upper) < 0 {
			runs = append(runs, replica.RemoteRange{Lower: f.from, Upper: upper, Bytes: f.bytes})
		}
		f.from = upper
		f.bytes = 0
	}

	for i := range m.Entries {
		e := &m.Entries[i]
		size := len(e.Key) + len(e.Object)
		side := -1
		if m.Body[i/8]>>(i%8)&1 != 0 {
			side = 1
			f.bytes += size
		}
		if f.balance == f.side*runBound && side == -f.side { // the balance leaves its bound
			f.boundary = bytes.Clone(e.Key)
		}

		f.balance = max(min(f.balance+side*size, runBound), -runBound)
		if f.balance != side*runBound {
			continue
		}

		switch {
		case f.side == 1 && side == -1: // a run has ended
			report(f.boundary)
		case f.side == -1 && side == 1: // a run has begun
			f.from = f.boundary
		case side == -1: // the remote entries so far belong to no run
			f.bytes = 0
		}
		f.side = side
	}

	// Report the part of a remote run that later pages cannot change any more.
	isLast := len(m.Upper) == 0
	isInRun := f.side == 1 || (f.side == 0 && f.balance > 0)
	switch {
	case isLast && isInRun, f.balance == runBound:
		report(f.next)
	case f.side == 1:
		report(f.boundary)
	}
	return runs
}
