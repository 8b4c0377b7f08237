package metamorphic

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"sync"

	"kvd/lsm"
	"kvd/lsm/vfs"
)

// interrupter copies the disk as a power loss in the middle of an operation would leave it.
type interrupter struct {
	mu    sync.Mutex
	left  int // file operations until the copy; 0 if none is due
	mode  vfs.CrashMode
	seed  uint64
	image *vfs.Mem
}

// watch returns a file system that counts the operations that modify mem.
func (in *interrupter) watch(mem *vfs.Mem) vfs.FS {
	return vfs.NewFault(mem, func(o vfs.Op) error {
		if !o.Kind.Writes() {
			return nil
		}
		in.mu.Lock()
		defer in.mu.Unlock()
		if in.left == 1 {
			in.image = mem.Crash(rand.New(rand.NewPCG(in.seed, 3)), in.mode)
		}
		in.left = max(in.left-1, 0)
		return nil
	})
}

// schedule requests a copy before the nth file operation from now. With 0, it cancels the request.
func (in *interrupter) schedule(n int, mode vfs.CrashMode) {
	in.mu.Lock()
	defer in.mu.Unlock()
	in.left, in.mode, in.seed = n, mode, uint64(n)
}

// take returns the copy, or nil if none was made since the last call.
func (in *interrupter) take() (image *vfs.Mem) {
	in.mu.Lock()
	defer in.mu.Unlock()
	image, in.image = in.image, nil
	return image
}

func (e *engine) interrupt(o op) string {
	n, _ := strconv.Atoi(o[2])
	e.interrupter.schedule(n, crashModes[o[1]])
	return "ok"
}

// checkInterruption recovers the copy of the disk, if one was made during the current operation. Its contents must
// equal those after operation durable or a later one, up to the current one.
func (e *engine) checkInterruption(durable int) error {
	image := e.interrupter.take()
	if image == nil {
		return nil
	}
	o := e.plan.at(e.opens).options(image, e.store)
	o.ReadOnly = e.store != nil // a second writer would make the database give up its objects
	db, err := lsm.Open("data", o)
	if err != nil {
		return err
	}
	e.recoveries++
	got, err := pairsOf(db.NewIter(lsm.IterOptions{}), "forward")
	if err := errors.Join(err, db.Check(), db.Close()); err != nil {
		return err
	}
	allowed := e.trace.after[durable : e.step+2]
	if !slices.ContainsFunc(allowed, func(want []pair) bool { return samePairs(got, want) }) {
		return fmt.Errorf("the contents match none of the ops %d to %d; against the last:%s", durable, e.step+1,
			difference(got, allowed[len(allowed)-1]))
	}
	return nil
}
