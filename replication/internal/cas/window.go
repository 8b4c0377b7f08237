package cas

// maxWindow limits the Learns, and separately the Accepts, that a leader has outstanding for the
// keys of transactions. A transaction may have thousands of keys. If their messages were sent at
// once, a busy acceptor would receive the resent copies faster than it could respond.
const maxWindow = 128

// window limits the number of keys for which a message is outstanding. It is a semaphore with
// maxWindow places and a queue.
type window struct {
	open    int        // keys with an outstanding message
	waiting []*keyLock // keys that wait for a place, in order
}

// windowSlot is the state of one key in a window: it has a place (isOpen), it is in window.waiting
// (isWaiting), or neither.
type windowSlot struct{ isOpen, isWaiting bool }

// enter reports whether a message for k may be sent now. Otherwise k is queued, and window.next
// returns it once there is a place.
func (w *window) enter(k *keyLock, s *windowSlot) bool {
	switch {
	case s.isOpen:
		// The key has a place already.
	case w.open < maxWindow:
		w.open++
		s.isOpen = true
	case !s.isWaiting:
		w.waiting = append(w.waiting, k)
		s.isWaiting = true
	}
	return s.isOpen
}

// leave frees the place of a key, if it has one.
func (w *window) leave(s *windowSlot) {
	if s.isOpen {
		w.open--
		s.isOpen = false
	}
}

// next returns the first waiting key if there is a place for it, and otherwise nil. The caller must
// clear isWaiting in the key's slot.
func (w *window) next() (k *keyLock) {
	if w.open >= maxWindow || len(w.waiting) == 0 {
		return nil
	}
	k = w.waiting[0]
	w.waiting[0] = nil
	w.waiting = w.waiting[1:]
	return k
}
