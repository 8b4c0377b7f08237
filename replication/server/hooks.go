package server

import (
	"context"
	"time"

	"kvd/lsm/budget"
	"kvd/netquic"
	"kvd/replication/access"
	"kvd/replication/cluster"
	"kvd/replication/node"
	"kvd/replication/wire"
)

// Hooks let a program start and stop its own listeners and background tasks with the node. Every
// field is optional. A hook must not call Server.Close.
//
// The order of the calls is BeforeJoin, Opened, Serving, Draining, Closing. When a standalone node
// is converted to a cluster, Server.Run calls Draining and Closing for the standalone node, and
// then Opened and Serving for the member. It does the same for a member whose disk was reverted to
// a snapshot. If Open fails, Closing is not called, and the program must release what BeforeJoin
// has acquired.
type Hooks struct {
	// BeforeJoin is called before the node asks a cluster to add it, with the address that it
	// listens on. An error fails Open and leaves the cluster unchanged. Check here whatever could
	// make Opened fail, because the node is a member by then.
	BeforeJoin func(ctx context.Context, addr string) error
	// Opened is called when the node is open, before it serves requests. An error fails Open or
	// Server.Run. Opened must not retain ctx.
	Opened func(ctx context.Context, c Components) error
	// Serving is called when the node begins to serve requests. It must not block.
	Serving func()
	// Background runs in its own goroutine, which starts concurrently with Serving. It must return
	// when ctx is canceled, which happens after the node has drained or the drain has timed out.
	Background func(ctx context.Context)
	// KeyChanged is called, from another goroutine, if a renewed certificate has a new public key.
	KeyChanged func(pin netquic.Pin)
	// Draining is called at shutdown while the node still accepts requests, unless the transport
	// has failed. The node shares the deadline of ctx, so Draining should leave it some time.
	Draining func(ctx context.Context)
	// Closing is called while the database is still open, exactly once for each time that the node
	// was opened successfully, even if it never served.
	Closing func() error

	// Backups handles the backup requests of clients. If it is nil, they are rejected.
	Backups node.Backups
	// Exposure describes the program's listeners; see node.Options.Exposure.
	Exposure func() any
	// Resources describes the limits of the process; see node.Options.Resources.
	Resources func() any
	// AllowDestination restricts the destinations that clients name; see node.Options.
	AllowDestination func(where string) error
	// ReclaimPages deletes the pages of a Redis collection if its key no longer exists. The node
	// calls it concurrently, for the owner record of each collection in a cache that may have been
	// deleted or evicted. Only a program that has the Redis front end needs it.
	ReclaimPages func(ctx context.Context, ownerKey []byte) error
}

// Components describes an open node, and lets hooks send it requests without the network. The
// Server owns Node and Cluster, so a hook must not run or drain them. Each call of Hooks.Opened
// replaces them.
type Components struct {
	// Config is the configuration in effect, with the ID, Listen and TLSDir that the node chose.
	Config     Config
	Addr       string        // the address of the bound port
	Pin        netquic.Pin   // of the node's public key
	DatabaseID uint64        // see lsm.DB.ID
	OpenedIn   time.Duration // the time it took to open and recover the database
	Node       *node.Node
	// Guard has the node's users and writes its audit log. It stays the same across a conversion.
	// Node and Cluster check no permissions, so a hook that serves clients must ask Guard first.
	Guard *access.Guard
	// Requests is the memory budget that the requests of all protocols share.
	Requests *budget.Memory

	// The remaining fields are nil for a standalone node, except Identity with Config.Secure.
	Cluster     *cluster.Cluster
	Identity    *netquic.ClusterIdentity
	PeerMetrics func() netquic.PeerMetrics
	// Joined is the cluster's response to the node's join request. It is nil unless the node joined
	// during this start.
	Joined *wire.ClusterMembers
}
