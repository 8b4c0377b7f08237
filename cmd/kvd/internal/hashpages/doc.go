// Package hashpages stores Redis hashes, sets, sorted sets and lists. A set is a hash of another
// [Kind], whose values are empty, so everything here that concerns hashes also applies to sets.
//
// A small hash is a single value. A large hash is divided into pages, so that the cost of reading
// or writing a field does not depend on the number of fields. A large hash consists of these keys:
//
//   - The root is the user's key. It is small, and it alone carries the expiry.
//   - The owner record names the key of the root.
//   - A page holds about 2 KiB of fields. Linear hashing assigns the fields to the pages; table.go
//     explains it.
//   - A blob holds one name or value that is too long for a page.
//
// The owner record, the pages and the blobs are the parts of the hash. They are companions of the
// root: hidden keys in the same partition, so that one transaction can cover them all (see
// ring.Companion). Their keys contain the unique ID of the hash.
//
// These invariants hold:
//
//   - A transaction that changes a page or a blob also writes the root. A condition on the root
//     therefore covers the whole hash.
//   - Parts are valid only for the root that their owner record names, so a root that a client has
//     copied to another key gives no access to them.
//   - Deleting, overwriting or expiring the root deletes the hash. The [Sweeper] removes the parts
//     later, and the owner record last.
//
// A hash is one value up to 16 KiB, or up to 64 KiB with at most 128 fields. A large hash becomes
// one value again when it has shrunk to 4 KiB. The keys of its parts contain "\x00kvd\x00{". If a
// page is missing or corrupt, the commands that need it fail. RENAME takes constant time within a
// hash tag. The Sweeper checks every 5 minutes for unused parts, and deletes them at least 10
// minutes later.
//
// A large [SortedSet] is a large hash from names to scores, with a B+ tree that orders the members.
// The nodes of the tree are stored as further blobs, so the code that moves or deletes the parts of
// a hash needs no knowledge of the tree.
// A small sorted set has the format of package collection.
//
// A large [List] has such a tree, but no pages. Its root holds the first and the last elements.
//
// The files are:
//
//	format.go   the stored formats
//	hash.go     the operations on a hash of either format
//	table.go    the pages of one hash in one transaction: lookups, splits and merges
//	scan.go     iteration and random sampling
//	bulk.go     whole hashes outside transactions, for export and import
//	staging.go  pages that are written before their commit, for a batch that exceeds it
//	sweeper.go  removal of the parts of deleted hashes
//
// Sorted sets add these:
//
//	sortedformat.go  the stored formats
//	sortedset.go     the operations on a sorted set of either format, and the choice of the format
//	members.go       changes of both the pages and the tree
//	tree.go          the tree: searches, splits and merges
//	tombstones.go    removal of a range of scores without rewriting its pages
//
// Lists add these:
//
//	listformat.go  the stored formats
//	list.go        the operations on a list of either format
//	deque.go       its elements in memory
//	listtree.go    its elements in the tree
//	listsave.go    the choice of the format, and the elements in the root
//	listread.go    one state of a list that clients are writing, for an export
package hashpages
