// Package remote reads SSTables whose data is in an object store or a backup. [Cache] fetches
// objects in chunks, keeps them in a local file or in memory, limits the requests in flight and
// fails fast while the store is unresponsive.
//
// The object of a remote SSTable holds its whole file. The end of that file, with the filter, the
// index, the properties and the footer, is also kept on the local disk, and is called the tail.
// [File] joins an object with its tail. [Usage] tracks the reads of a local SSTable, from which the
// engine decides when to move the SSTable to the object store.
package remote
