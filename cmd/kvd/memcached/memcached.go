// Package memcached is the door for clients of memcached: what a node holds, for programs that
// speak its text protocol.
//
//	memcached.go  what all connections share
//	reader.go     from bytes to commands, and arguments.go what these have behind their names
//	session.go    one connection: from commands to answers
//	command.go    the commands on keys: functions of what the keys have
//	batch.go      commands that are done together, at a node by itself or in a cluster
//	large.go      set of a value that may be too large
//	foreign.go    the binary protocol and the meta commands, which are refused
//	about.go      all others
//
// Keys are those of one bucket of kvd, and a value is what clients of Redis see as a string. Flags
// are kept with it, see package door.
//
// Whoever can reach the listener gets in, or who has a certificate or a password. Requests of HTTP,
// which a web page may have sent, end the connection.
package memcached

import (
	"sync/atomic"
	"time"

	"kvd/cmd/kvd/door"
	"kvd/cmd/kvd/door/tcp"
)

// Options are those of all doors.
type Options = door.Options

// Door is a server of memcached's text protocol. Listen, Start, Shutdown and Close are called in
// this order.
type Door struct {
	*tcp.Server
	o       Options
	prefix  []byte
	isAlone bool // keys have turns of package replication
	started time.Time
	foreign foreignLog
	stats   struct{ commands, gets, hits atomic.Uint64 }
}

// New makes a door that listens nowhere yet.
func New(o Options) *Door {
	d := &Door{o: o, prefix: o.Prefix(), isAlone: o.IsAlone(), started: time.Now()}
	d.Server = tcp.New(tcp.Options{Protocol: "memcached", TLS: o.TLS, Logger: o.Logger,
		TooMany: string(errTooMany) + "\r\n", Open: func(c *tcp.Conn) tcp.Session {
			s := &session{Conn: c, door: d, in: newReader(c)}
			s.in.isIn, s.in.Room = o.Password == "", c.TakeMemory
			return s
		}})
	return d
}

// Addr is where the door is.
func (d *Door) Addr() string { return d.Server.Addr().String() }

// Close cuts off what is under way. When it returns, nothing asks the store any more.
func (d *Door) Close() error {
	d.Server.Close()
	return d.o.Store.Close()
}
