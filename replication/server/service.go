package server

import (
	"context"
	"time"

	"kvd/lsm"
	"kvd/netquic"
	"kvd/replication"
	"kvd/replication/wire"
)

// Service is a part of the embedding program that starts and stops with the node, such as a front
// end for another protocol. See Config.Attach. Its methods must not call Server.Close.
type Service interface {
	// Start is called when the node begins to serve requests. It must not block.
	Start()
	// Run does the background work of the service. It runs in its own goroutine, concurrently with
	// Start, and must return when ctx is canceled, which happens after the node has drained or
	// the drain has timed out.
	Run(ctx context.Context)
	// KeyChanged is called, from another goroutine, if a renewed certificate has a new public key.
	KeyChanged(pin netquic.Pin)
	// Drain finishes the requests of the service while the node still accepts requests. The node
	// shares the deadline of ctx, so Drain should leave it some of the time. Drain is not called
	// if the transport has failed.
	Drain(ctx context.Context)
	// Close releases the resources of the service while the database is still open. It is called
	// exactly once, even if Start was not.
	Close() error
}

// Components gives a Service access to the parts of an open node. The Server owns them; a Service
// must not start or close them, nor write to DB directly.
type Components struct {
	// Config is the configuration in effect, including the ID, Listen and TLS that the node chose.
	// If Listen has port 0, Transport.Addr reports the actual port.
	Config    Config
	DB        *lsm.DB
	OpenedIn  time.Duration // the time it took to open and recover DB
	Node      *replication.Node
	Transport *netquic.Server
	Pin       netquic.Pin // of the node's public key

	// The remaining fields are nil for a standalone node.
	Cluster  *replication.Cluster
	Identity *netquic.ClusterIdentity
	Peers    *netquic.Peers
	// Joined is the cluster's response to the node's join request. It is nil unless the node joined
	// during this start.
	Joined *wire.ClusterMembers
}

// noService is the Service of a node without Config.Attach.
type noService struct{}

func (noService) Start()                 {}
func (noService) Run(context.Context)    {}
func (noService) KeyChanged(netquic.Pin) {}
func (noService) Drain(context.Context)  {}
func (noService) Close() error           { return nil }
