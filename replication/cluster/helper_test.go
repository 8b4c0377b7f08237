package cluster

import "kvd/replication/internal/member/env"

// switches disable mechanisms of the core.
type switches = env.Switches
