package replica

// SetYield makes w call yield between its steps, or never if yield is nil. yield may park the
// goroutine; see background.Task.Yield.
// Background work thus pauses regularly, so that it does not delay client requests.
func SetYield(w *Work, yield func()) { w.yieldFunc = yield }

// yield ends a step of background work. A step covers one object, or the objects of one acquisition
// of a partition's lock. The caller must hold no lock, because it may be parked for half a second.
func (w *Work) yield() {
	if w.yieldFunc != nil {
		w.yieldFunc()
	}
}

// maxStepBytes is the amount of data after which a step releases the lock of a partition, even if
// it has processed fewer than lockedObjects objects.
const maxStepBytes = 64 << 10
