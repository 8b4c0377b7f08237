// Package memcached is the front end for the classic memcached text protocol.
//
//	memcached.go       the server, and state shared by all connections
//	reader.go          parsing of commands
//	arguments.go       parsing of their arguments
//	session.go         one connection: gathers and dispatches commands
//	auth.go            authentication, and the check of each command's permissions
//	command.go         commands on keys
//	batch.go           execution of a batch of commands, on a standalone node or in a cluster
//	largeset.go        set with a value that may exceed the size limit
//	unsupported.go     rejection of the binary protocol and the meta commands
//	servercommands.go  all other commands
//
// The front end serves the keys of one bucket. Its values are strings to Redis clients. The flags
// of an item are stored with its value.
//
// A [frontend.Caller] authenticates the client of a connection. An HTTP request closes the
// connection, because a web page may have sent it.
package memcached

import (
	"sync/atomic"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/tcp"
)

// Options configure the front end.
type Options = frontend.Options

// Server is a server for the memcached text protocol. Listen, Start, Shutdown and Close must be
// called in this order.
type Server struct {
	*tcp.Server
	o       Options
	prefix  []byte
	started time.Time
	foreign foreignLog
	stats   struct{ commands, gets, hits atomic.Uint64 }
}

// New returns a server that is not listening yet.
func New(o Options) *Server {
	d := &Server{o: o, prefix: o.Prefix(), started: time.Now()}
	d.Server = tcp.New(tcp.Options{Protocol: "memcached", TLS: o.TLS, Logger: o.Logger,
		TooMany: string(errTooMany) + "\r\n", Open: func(c *tcp.Conn) tcp.Session {
			s := &session{server: d, in: newReader(c), caller: d.o.NewCaller("memcached", c)}
			s.Pipeline = frontend.NewPipeline(c, &d.o, s, &s.caller, &s.batch.out, errNoReplyMemory)
			s.in.Reserve = c.ReserveInput
			return s
		}})
	return d
}

// Addr returns the listening address.
func (d *Server) Addr() string { return d.Server.Addr().String() }

// Close aborts running commands, waits for them to end, and closes the store.
func (d *Server) Close() error {
	d.Server.Close()
	return d.o.Store.Close()
}
