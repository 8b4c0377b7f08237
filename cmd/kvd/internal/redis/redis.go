// Package redis is the front end for Redis clients. It speaks RESP2 and RESP3.
//
//	redis.go                   the server, and state shared by all connections
//	session.go                 one connection: parses and dispatches commands
//	command.go                 the command table
//	database.go                SELECT, and the key prefixes of the databases
//	rule.go                    the permissions that commands need, and their check
//	cmd_*.go                   the commands by group; for example, SET is in cmd_set.go
//	collections.go score.go    what the commands on lists, sets and sorted sets share
//	opened.go                  lists and sorted sets that stay decoded between commands
//	edited.go                  strings that successive commands change in place
//	value.go errors.go         stored strings and numbers; error replies
//	scripthost.go              the commands that a Lua script calls
//	scriptkeys.go              KEYS and SCAN in a script
//	batch.go                   execution of a batch of commands in one transaction
//	eventloop.go               batches that combine the commands of several connections
//	parts.go multiparts.go     the commands of a batch or of a MULTI, each by itself
//	remote.go                  the encoding of a batch for the leader of its partition
//	info.go keycounter.go      INFO, and its cached key counts
//	lookups.go                 the hit and miss counters of INFO
//	scanner.go cursor.go       iteration over all keys, for SCAN, KEYS, DBSIZE and FLUSHDB
//
// The front end serves the keys of one bucket, by default the linearizable bucket "atomic". It
// prefixes each key with the name of the bucket and a slash.
//
// A [frontend.Caller] authenticates the client of a connection. A web page can make a browser send
// an HTTP request to the Redis port, so the server closes a connection on which one arrives.
//
// # Execution
//
// A session parses the commands that have arrived, and checks the permissions for each. Commands
// that concern the connection or the server then run in the session. Consecutive commands on keys
// form a batch, which package executor runs in the store:
//
//   - On a standalone node, the batch runs in one native transaction, which is a transaction of the
//     local store. Each command is a step of it, and fails independently of the others; see
//     [frontend.Txn].
//   - In a cluster, the commands may concern different partitions, so the batch is split into parts
//     of one command each. A part may be sent to the leader of its partition, and run there.
//
// A transaction may be retried, so a command may run several times. Each run is an attempt, and
// first discards the replies of the previous one. A read returns a [localtxn.Held], whose
// Version is 0 if the key does not exist.
//
// A key command is a function of a call c, which offers the arguments (c.args), the transaction
// (c.Get, c.Put) and the reply (c.Int, c.Bulk). c.key adds the bucket prefix to an argument. If the
// function returns an error, that replaces its reply, and its writes are discarded. The cmd_*.go
// files begin with their entries of the command table, whose fields and flags command.go explains.
//
// # Keys and scans
//
// In database 0, the key @kvd/db1/k is another name for the key k of database 1, and likewise up to
// database 31. Listings of database 0 read these keys in order to skip them, unless the pattern has
// a literal prefix.
//
// A standalone node scans in key order, and a cluster partition by partition. A cursor is a hash of
// the last key visited. A node that has not cached a cursor searches the partition for that key.
// After a long search it returns more keys than COUNT, so that the scan needs fewer searches. If
// the key was deleted or more than a million keys precede it, the scan restarts at the beginning of
// the partition.
//
// After a scan for the key counts of INFO, the node pauses for 100 times its duration, but at least
// 10 s. INFO without arguments abandons its scan after 16 MiB or about 60,000 keys.
//
// To clients in cluster mode, a node reports only one primary. They send commands such as SCAN and
// DBSIZE to every primary and merge the replies. Every node replies for the whole cluster, so with
// several primaries they would count each key repeatedly.
//
// # Transactions
//
// Each command of a MULTI that is not atomic has its own timeout. Execution stops at a storage or
// replication failure, or if a command sets a TTL and the partition leader distrusts its clock.
//
// WATCH of an absent key reports a false conflict when tombstones in its partition are purged, or
// on a standalone node after clients have watched 65,536 other absent keys.
//
// Permissions are checked when a command is queued and again at EXEC. After MULTI, AUTH and HELLO
// reply QUEUED but take effect at once, so the whole transaction runs as the new user. RESET
// returns to the user of the client certificate.
//
// # Memory
//
// A command reserves memory before it allocates it:
//
//   - Arguments need 3 times their size and about 200 bytes each. In a cluster, a written value
//     needs 8 times its size.
//   - A value that is read needs twice its size. It needs 3 times its size in two cases: during the
//     read of a large value, and in a command that writes.
//   - HGETALL, HKEYS and HVALS need the reply and the pages of the hash.
//   - A script needs its values, and in a cluster 160 KiB for the interpreter.
//
// A standalone node with 128 MiB can therefore write and read one value of 8 MiB at a time. In a
// cluster, it can take 10 s until a read is refused for lack of memory, and the rest of its
// pipeline then gets TRYAGAIN too.
package redis

import (
	"net"
	"sync/atomic"
	"time"

	"kvd/cmd/kvd/internal/executor"
	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/tcp"
	"kvd/cmd/kvd/internal/redis/resp"
)

// Options configure the front end.
type Options = frontend.Options

// Server is a server for Redis clients. Listen, Start, Shutdown and Close must be called in this
// order.
type Server struct {
	*tcp.Server
	o        Options
	executor *executor.Executor
	prefix   []byte
	addr     net.Addr // the listening address
	scanner  scanner
	cursors  cursorCache
	started  time.Time
	commands atomic.Uint64 // number of commands processed

	hits, misses atomic.Uint64 // lookups of keys by commands that only read
	keyCounter   keyCounter
}

// New returns a server that is not listening yet.
func New(o Options) *Server {
	d := &Server{o: o, executor: executor.New(&o), prefix: o.Prefix(), started: time.Now(),
		scanner: scanner{store: o.Store, memory: o.Memory}}
	d.keyCounter.store = o.Store
	d.keyCounter.prefix = d.prefix
	d.cursors.maxBytes = cacheBytes(o.Memory.Limit()) / 4
	options := o.TCP("Redis", d.executor, d.executeShared, d.executor.Submit)
	options.TooMany = "-" + string(errManyClients) + "\r\n"
	options.Open = d.open
	d.Server = tcp.New(options)
	return d
}

// cacheBytes returns the size of the script cache for a memory budget, which is 0 for no limit. The
// caches are not part of the budget, because they never return their memory.
func cacheBytes(limit int64) int64 {
	const maximum = 64 << 20
	if limit == 0 {
		return maximum
	}
	return min(limit/16, maximum)
}

func (d *Server) open(c *tcp.Conn) tcp.Session {
	s := &session{server: d, in: resp.NewReader(c), caller: d.o.NewCaller("redis", c)}
	s.Pipeline = frontend.NewPipeline(c, d.executor, s, &s.caller, &s.Out)
	s.Writer.Memory = &s.meter
	return s
}

// Listen binds the port. Clients that connect wait until Start.
func (d *Server) Listen(addr string) error {
	if err := d.Server.Listen(addr); err != nil {
		return err
	}
	d.addr = d.Server.Addr()
	return nil
}

// Addr returns the listening address.
func (d *Server) Addr() string { return d.addr.String() }

// Close aborts running commands, waits for them to end, and closes the store.
func (d *Server) Close() error {
	d.Server.Close()
	d.keyCounter.wait()
	return d.o.Store.Close()
}
