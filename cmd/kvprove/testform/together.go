package testform

import (
	"errors"
	"sync"
)

// Together calls start concurrently for 0 to n-1, and returns all errors. The initial members of a
// cluster must be started so, because none of them serves until all are running.
func Together(n int, start func(i int) error) error {
	errs := make([]error, n)
	var all sync.WaitGroup
	for i := range n {
		all.Go(func() { errs[i] = start(i) })
	}
	all.Wait()
	return errors.Join(errs...)
}
