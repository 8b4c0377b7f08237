// Package remote reads SSTables whose data is in an object store or a backup. [Cache] fetches
// objects in chunks, keeps them in a local file or in memory, limits the requests in flight and
// fails fast while the store is unresponsive.
// [File] joins an object with its local tail. [Usage] tracks the reads of a local SSTable, from
// which the engine decides when to move the SSTable to the object store.
package remote
