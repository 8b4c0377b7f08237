// Package memcached is the front end for memcached's text, meta and binary protocols. Each protocol
// parses a command into a request, and formats its result. In between, the same code executes the
// request's operation for all three.
//
//	memcached.go       the server, and state shared by all connections
//	reader.go          splits the input into commands
//	request.go         a parsed command of any protocol
//	commands.go        the list of commands, for tests
//	text.go            arguments and replies of the text protocol
//	meta.go            flags and replies of the meta commands
//	binary.go          packets of the binary protocol
//	errors.go          error replies
//	session.go         one connection: gathers and dispatches commands
//	auth.go            authentication, and the check of each command's permissions
//	operation.go       what commands do to a key
//	batch.go           execution of a batch of commands, on a standalone node or in a cluster
//	parts.go           the operations of a batch that run concurrently
//	remote.go          the encoding of an operation for its partition leader
//	largeset.go        set with a value that may exceed the size limit
//	servercommands.go  all other commands
//
// The front end serves the keys of one bucket. Its values are strings to Redis clients. The flags
// of an item are stored with its value.
//
// A [frontend.Caller] authenticates the client of a connection. An HTTP request closes the
// connection, because a web page may have sent it.
//
// A key command applies one operation to each of its keys. Consecutive key commands form a batch,
// which package executor runs in the store; package frontend defines the terms. Any other command
// is a server command, which the session executes itself.
//
// # Items
//
// An item is a value with its flags and its expiry. Items are in Redis database 0, except for keys
// with the prefix of another database. The Redis commands INCR and APPEND preserve the flags.
//
// The CAS value of an item is the version of its key, which the commit assigns. If a partition
// leader replaces a value before it has committed it, that value gets no version. Its write then
// returns the CAS value 2^63-1, which matches no item.
//
// # Errors that close the connection
//
// A data block is never parsed as commands. The node skips the block of a rejected command, and
// closes the connection if it cannot determine where the block ends:
//
//   - A storage command has an invalid size or the wrong number of arguments, or its name is not in
//     lower case.
//   - A data block does not end at its declared size.
//   - An unknown command contains a digit, which could be a size. This does not apply to
//     cache_memlimit, lru, lru_crawler and slabs.
//   - A binary request has a wrong magic byte, or a body that is shorter than its key and extras.
//
// A quiet get that fails also closes the connection. Some clients take its error for the end of a
// multi-key read, and would match the remaining replies with later commands.
package memcached

import (
	"sync/atomic"
	"time"

	"kvd/cmd/kvd/internal/executor"
	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/tcp"
)

// Options configure the front end.
type Options = frontend.Options

// Server is a server for the memcached protocols. Listen, Start, Shutdown and Close must be
// called in this order.
type Server struct {
	*tcp.Server
	o        Options
	executor *executor.Executor
	prefix   []byte
	started  time.Time
	stats    struct{ commands, gets, hits atomic.Uint64 }
}

// New returns a server that is not listening yet.
func New(o Options) *Server {
	d := &Server{o: o, executor: executor.New(&o), prefix: o.Prefix(), started: time.Now()}
	// Native transactions run on the goroutine of each connection, because sharing them in an event
	// loop is slower for this protocol with 50 or more clients.
	options := o.TCP("memcached", d.executor, nil, d.executor.Submit)
	options.TooMany = string(errTooMany) + newline
	options.Open = d.open
	d.Server = tcp.New(options)
	return d
}

func (d *Server) open(c *tcp.Conn) tcp.Session {
	s := &session{server: d, in: newReader(c), caller: d.o.NewCaller("memcached", c),
		batch: batch{server: d, ctx: c.Context}}
	s.Pipeline = frontend.NewPipeline(c, d.executor, s, &s.caller, &s.batch.out)
	return s
}

// Addr returns the listening address.
func (d *Server) Addr() string { return d.Server.Addr().String() }

// Close aborts running commands, waits for them to end, and closes the store.
func (d *Server) Close() error {
	d.Server.Close()
	return d.o.Store.Close()
}
