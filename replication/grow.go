package replication

import (
	"kvd/lsm"
	"kvd/replication/internal/standalone"
	"kvd/replication/ring"
)

// becomeMember completes the conversion of a standalone store to the first member of the cluster
// that o describes.
func becomeMember(p *standalone.Store, o ClusterOptions) error {
	return p.FinishConversion(o.Self, o.Placement, func(db *lsm.DB, expiry bool) ([]byte, error) {
		if expiry {
			o.level = ring.Expiry
		}
		o.Buckets = ring.WithAtomic(o.Buckets)
		known, _, err := o.firstTopology(db)
		if err != nil {
			return nil, err
		}
		return known.AppendTo(nil), nil
	})
}
