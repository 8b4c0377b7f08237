package replication

import (
	"bytes"

	"kvd/replication/internal/replica"
)

// flagsRemote reports whether a page is to say which of its objects are cold. One that has left out
// most of what was read for it says nothing of the keys between them.
func (c *Core) flagsRemote(w *Work) bool {
	r := c.reports.of[w.From]
	return c.replica.HasRemoteTables() && r != nil && r.flags&reportsTier != 0 &&
		2*entriesBytes(w.Result.Entries) > w.Result.Read
}

// coldBits has a bit for each entry, from the lowest one of the first byte on: 1 if it is cold.
func coldBits(entries []replica.Entry) []byte {
	bits := make([]byte, (len(entries)+7)/8)
	for i := range entries {
		if entries[i].Remote {
			bits[i/8] |= 1 << (i % 8)
		}
	}
	return bits
}

// A run ends once objects of the other kind lead by twice runBound bytes. Each run becomes a table,
// so a cold one goes on over single objects that were written of late.
const runBound = 32 << 10

// runFinder finds the cold runs in the pages of a pull. It keeps a balance of cold bytes against
// the others, within ±runBound. When that gets from one bound to the other, the run has ended where
// the balance left the first. The zero value is at the start of a partition.
type runFinder struct {
	next     []byte // where the next page begins
	balance  int
	side     int    // the bound that it has reached last: 1 cold, -1 not; 0: none yet
	boundary []byte // the key at which it left that
	from     []byte // up to where all is decided and told
	bytes    int    // cold ones since
}

// page takes in the next page, and returns the runs, or pieces of them, that are certain by now.
func (f *runFinder) page(m *peerMessage) (runs []replica.RemoteRange) {
	if m.kind != peerPulledCold {
		return nil
	}
	if !bytes.Equal(m.key, f.next) { // of what is between nothing is known
		*f = runFinder{from: bytes.Clone(m.key)}
	}
	f.next = bytes.Clone(m.upper)
	tell := func(upper []byte) {
		if len(upper) == 0 || bytes.Compare(f.from, upper) < 0 {
			runs = append(runs, replica.RemoteRange{f.from, upper, f.bytes})
		}
		f.from, f.bytes = upper, 0
	}
	for i := range m.entries {
		e := &m.entries[i]
		size, side := len(e.Key)+len(e.Object), -1
		if m.body[i/8]>>(i%8)&1 != 0 {
			side, f.bytes = 1, f.bytes+size
		}
		if f.balance == f.side*runBound && side == -f.side {
			f.boundary = bytes.Clone(e.Key)
		}
		f.balance = max(min(f.balance+side*size, runBound), -runBound)
		if f.balance != side*runBound {
			continue
		}
		switch {
		case f.side == 1 && side == -1:
			tell(f.boundary)
		case f.side == -1 && side == 1:
			f.from = f.boundary
		case side == -1:
			f.bytes = 0
		}
		f.side = side
	}
	switch isLast := len(m.upper) == 0; {
	case isLast && (f.side == 1 || f.side == 0 && f.balance > 0), f.balance == runBound:
		tell(f.next)
	case f.side == 1:
		tell(f.boundary)
	}
	return runs
}
