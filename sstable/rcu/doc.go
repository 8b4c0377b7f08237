// Package rcu implements read-copy-update with reader counts, after McKenney's sleepable RCU.
// Readers enter a [Domain] without writing to memory that other readers write to. After unlinking
// an object, a writer can wait until no reader can still see it. A Domain is safe for concurrent
// use. The package is not part of the stable API; applications use [kvd/lsm].
//
//	cell := domain.Enter()
//	use(shared.Load())
//	cell.Exit()
//
//	old := shared.Swap(next)
//	domain.Synchronize() // or: mark := domain.Mark(), and later, domain.Passed(mark)
//	free(old)
package rcu
