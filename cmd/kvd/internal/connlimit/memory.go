package connlimit

import "kvd/lsm/budget"

const (
	// ActiveBytes is the memory that a connection uses without a reservation from the request
	// budget, unless it is suspended.
	ActiveBytes = 32 << 10
	// Idle connections keep their buffers while at most 1/keepShare of the memory is in use.
	keepShare = 8
	// Connections can exceed the memory by 1/permitShare while they execute commands, so that
	// those which have been admitted make progress however full the pool is.
	permitShare = 8
)

// freeSlotsLocked returns how many more connections fit, even if all of them are active.
func (p *Pool) freeSlotsLocked() int {
	byMemory := max(p.memory-p.used.Load(), 0) / ActiveBytes
	return int(min(int64(p.limit-p.open), byMemory))
}

// ShouldSuspend reports whether the connection must free its buffers and call Suspend when it
// becomes idle. It takes no lock.
func (s *Slot) ShouldSuspend() bool {
	return s != nil && (s.hasPermit || s.pool.used.Load() > s.pool.memory/keepShare)
}

// Suspend lowers the charge of an idle connection to the given bytes, until it is activated.
func (s *Slot) Suspend(bytes int64) {
	if s == nil {
		return
	}
	s.isSuspended = true
	s.returnPermit()
	s.pool.mu.Lock()
	defer s.pool.mu.Unlock()
	s.chargeLocked(bytes)
}

// TryActivate is Activate if that does not have to wait. It reports whether the slot is active.
func (s *Slot) TryActivate() bool {
	if s == nil || !s.isSuspended {
		return true
	}
	p := s.pool
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.used.Load()-s.bytes+ActiveBytes > p.memory {
		return false
	}
	s.chargeLocked(ActiveBytes)
	s.isSuspended = false
	return true
}

// Activate lets a suspended connection use ActiveBytes again. If the pool is full, it waits for one
// of a few permits to exceed the pool's memory; see permitShare. A connection returns its permit
// when it has sent its replies and is suspended again, or when it ends, as after a timeout.
func (s *Slot) Activate() {
	if s.TryActivate() {
		return
	}
	s.pool.permits <- struct{}{}
	s.hasPermit = true
	s.isSuspended = false
}

func (s *Slot) returnPermit() {
	if s.hasPermit {
		s.hasPermit = false
		<-s.pool.permits
	}
}

// chargeLocked sets the memory of the slot, unless it has been released.
func (s *Slot) chargeLocked(bytes int64) {
	if !s.isReleased {
		s.pool.used.Add(bytes - s.bytes)
		s.bytes = bytes
		s.pool.borrowLocked()
	}
}

// BorrowAbove lets connections borrow from the node's budget for requests: the memory that they use
// beyond share bytes is charged to that budget. The charge cannot fail, so it never refuses a
// connection. When a request needs the borrowed memory, repay closes idle HTTP connections.
func (p *Pool) BorrowAbove(share int64, requests *budget.Memory) {
	if p == nil {
		return
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.lender.Close()
	p.lender = requests.NewLoan(p.repay)
	p.share = share
	p.borrowed = 0
	p.borrowLocked()
}

// repay closes idle HTTP connections until nothing is borrowed or none is left. It spares
// connections in the state Anonymous, which have had no request admitted yet, because the request
// that needs the memory may be the first of such a connection.
func (p *Pool) repay() {
	p.mu.Lock()
	victims := p.releaseIdleLocked(KeepAlive, func() bool { return p.borrowed == 0 })
	p.mu.Unlock()
	for _, victim := range victims {
		victim.evict()
	}
}

// borrowLocked adjusts the loan to the memory that connections use beyond their share.
func (p *Pool) borrowLocked() {
	excess := max(p.used.Load()-p.share, 0)
	if excess > p.borrowed {
		p.lender.Charge(excess - p.borrowed)
	} else {
		p.lender.Release(p.borrowed - excess)
	}
	p.borrowed = excess
}
