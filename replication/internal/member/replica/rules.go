package replica

import (
	"kvd/replication/ring"
	"kvd/replication/version"
)

// PolicyUnder is like Policy, but applies the given bucket rules instead of the current ones.
func (r *Replica) PolicyUnder(rules *ring.Rules, key []byte) version.Policy {
	return r.objects.policyUnder(rules, key)
}
