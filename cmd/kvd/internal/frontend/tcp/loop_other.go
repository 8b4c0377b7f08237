//go:build !linux

package tcp

import (
	"net"
	"time"
)

// loop is a stub on systems without epoll, where each connection has its own goroutine.
type loop struct{}

func (s *Server) startLoops()        {}
func (s *Server) share(*Conn)        {}
func (l *loop) giveBack(*Conn) error { return nil }
func (l *loop) interrupt(*Conn)      {}
func (l *loop) enqueue(...*Conn)     {}
func (l *loop) forget(*Conn)         {}
func (l *loop) end()                 {}

// idleTimes takes every connection for idle, because only Linux tells when it last carried data.
func idleTimes(net.Conn) (sinceReply, sinceInput time.Duration) { return quietTime, quietTime }
