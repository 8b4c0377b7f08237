package executor

import (
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// usage is what counts toward the limits of a commit in a cluster. bytes is as in wire.Txn.Size.
type usage struct{ checks, writes, bytes int }

func (u *usage) add(more usage) {
	u.checks += more.checks
	u.writes += more.writes
	u.bytes += more.bytes
}

func (u usage) isWithin(keys, bytes int) bool {
	return max(u.checks, u.writes) <= keys && u.bytes <= bytes
}

func (u usage) fitsPartition() bool { return u.isWithin(wire.MaxTxnKeys, wire.MaxTxnBytes) }

// partitionUsage is the usage of each partition.
type partitionUsage [ring.Partitions]usage

func (p *partitionUsage) fits() bool {
	var total usage
	for _, u := range p {
		if !u.fitsPartition() {
			return false
		}
		total.add(u)
	}
	return total.isWithin(wire.MaxSpanningTxnKeys, wire.MaxSpanningTxnBytes)
}

func (k *entry) writtenBytes() int { return len(k.key) + len(k.next.Value) }

// usage returns the total of all partitions.
func (t *txn) usage() usage {
	u := usage{checks: len(t.checked), writes: len(t.writes)}
	for _, k := range t.checked {
		u.bytes += len(k.key)
	}
	for _, k := range t.writes {
		u.bytes += k.writtenBytes()
	}
	return u
}

func (t *txn) usageByPartition() *partitionUsage {
	p := new(partitionUsage)
	for _, k := range t.checked {
		p[k.part].add(usage{checks: 1, bytes: len(k.key)})
	}
	for _, k := range t.writes {
		p[k.part].add(usage{writes: 1, bytes: k.writtenBytes()})
	}
	return p
}

// fits reports whether a cluster can commit the transaction atomically.
func (t *txn) fits() bool { return t.usage().fitsPartition() || t.usageByPartition().fits() }
