package cluster

import (
	"strings"

	"kvd/lsm"
	"kvd/replication/internal/standalone"
	"kvd/replication/ring"
)

// BecomeMember completes the conversion of a standalone store to the first member of the cluster
// that o describes. Its node must have copied all data, and stopped serving requests. The rules of
// the store override those in o, because its data was copied in the form that they require.
func BecomeMember(p *standalone.Store, o Options) error {
	rules, err := p.Rules()
	if err == nil && rules.String() != standalone.DefaultRules.String() {
		rules, err = ring.CheckRules(strings.TrimPrefix(o.Buckets+","+rules.String(), ","))
		o.Buckets = rules.String()
	}
	if err != nil {
		return err
	}

	return p.FinishConversion(o.Self, o.Placement, func(db *lsm.DB,
		users ring.UsersRef) ([]byte, error) {
		o.level = max(p.Level(), ring.AllowedLevel(o.Node.HoldsLevel))
		o.users = users
		o.settings = p.Settings()
		o.Buckets = ring.WithAtomic(o.Buckets)

		known, _, err := o.firstTopology(db)
		if err != nil {
			return nil, err
		}
		return known.AppendTo(nil), nil
	})
}
