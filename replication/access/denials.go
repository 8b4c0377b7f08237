package access

import (
	"errors"
	"maps"
	"sync"
)

// denials counts refused requests by protocol.
type denials struct {
	mu     sync.Mutex
	counts map[string]uint64
}

// CountDenied counts a request whose result is err, if err is a refusal of the caller. A server
// calls it where it sends the error. The Allow methods do not count, because servers also use them
// to decide what to show. The protocol must be one of a fixed set of names.
func (g *Guard) CountDenied(protocol string, err error) {
	if g == nil || (!errors.Is(err, ErrUnauthenticated) && !errors.Is(err, ErrDenied)) {
		return
	}
	d := &g.denials
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.counts == nil {
		d.counts = map[string]uint64{}
	}
	d.counts[protocol]++
}

// Denied returns the number of refused requests by protocol, since the Guard was created.
func (g *Guard) Denied() map[string]uint64 {
	if g == nil {
		return nil
	}
	g.denials.mu.Lock()
	defer g.denials.mu.Unlock()
	return maps.Clone(g.denials.counts)
}
