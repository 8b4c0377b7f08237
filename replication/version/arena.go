package version

// Arena provides the memory for the clocks and siblings of a few small objects, so that a request
// can decode, update and merge them without allocating. What does not fit is allocated on the heap,
// and so is everything if the Arena is nil. The results of its methods are valid until Reset. An
// Arena is not safe for concurrent use.
//
// It is meant for the kvd server; other programs do not need it.
type Arena struct {
	usedSiblings, usedDots int
	siblings               [6]Sibling
	dots                   [32]Dot
}

// Reset invalidates all earlier results, and makes their memory available again.
func (a *Arena) Reset() {
	clear(a.siblings[:a.usedSiblings])
	clear(a.dots[:a.usedDots])
	a.usedSiblings = 0
	a.usedDots = 0
}

// newClock returns an empty clock with capacity n, whose memory is zero.
func (a *Arena) newClock(n int) Clock {
	if a == nil || n > len(a.dots)-a.usedDots {
		return make(Clock, 0, n)
	}
	at := a.usedDots
	a.usedDots += n
	return a.dots[at:at:a.usedDots]
}

// newSiblings returns an empty list with capacity n, whose memory is zero.
func (a *Arena) newSiblings(n int) []Sibling {
	if a == nil || n > len(a.siblings)-a.usedSiblings {
		return make([]Sibling, 0, n)
	}
	at := a.usedSiblings
	a.usedSiblings += n
	return a.siblings[at:at:a.usedSiblings]
}
