// Package feed is the logic of a watcher of the change feed, and the messages that it exchanges
// with the nodes. It does no I/O and reads no clock, so the Go client and the simulator drive the
// same code.
//
// Each node keeps a journal of the keys that change on its disk; see replica.Journal. A journal has
// no values. The watcher works in rounds. It requests a page of every journal through one node
// (package feedserver), reads the keys in those pages, and returns their states with a new
// [Cursor]. The nodes keep nothing for a watcher, and no rule depends on a clock.
//
// # Terms
//
//   - An [Entry] of a journal is a change, which names a key, or a marker; see Moves below.
//   - The program is the application that receives the watcher's batches and saves its cursor.
//   - A reset tells the program to forget the keys of some partitions, which a scan then delivers
//     again.
//   - The coordinator is the node through which the watcher sends a request.
//   - A partition is at rest if it is not moving, and no former owner still has its data.
//   - A dot identifies one write, and siblings are the concurrent values of a key; see package
//     version.
//
// # Settling an entry
//
// An entry is settled once the watcher has read a state of its key that reflects the change. Only
// then does the cursor pass the entry. All reads use strict quorums, and the replicas sync before
// they respond; a power failure could otherwise undo a value that the watcher keeps forever. Read
// repair makes these reads monotonic.
//
// A change names the dots of the siblings that it has added. A read settles it if the read's vector
// clock covers those dots. Otherwise the write is on a minority, has been lost in a crash, or was a
// deletion that has been purged. A read of all owners of a partition at rest then settles it. An
// entry of a linearizable bucket has no dots, because a synced read queues behind the proposals
// that write the key.
//
// # Moves
//
// A node that streams a partition writes a marker instead of an entry for each key. The marker says
// that the node has taken data from a source disk, whose journal has the entries. The source is
// then pending for that partition, until the watcher has read the source's journal to its end, in a
// page that it requested after it saw the marker. That page may have markers of its own, so chains
// of moves need no further rule, and journals never wait for each other. A source that is silent
// must not be trusted, however far its journal has been read: it may have accepted writes while its
// feed was off.
//
// # Scans
//
// A partition is unread if the watcher may have missed its history: a journal has been trimmed, a
// pending source is gone, or an entry could not be settled for a minute. The watcher then announces
// a reset and scans the partition. Marking a partition as unread is always safe. The reset is
// announced only if the previous cursor has the partition as unread, so that a program that crashes
// after applying the reset receives it again. A watcher that is behind first continues to read the
// journals for up to a minute, so that one reset covers all markers of its backlog.
//
// In a scan, each owner lists its keys, including tombstones, as if they were journal entries, and
// the watcher settles them in the same way. Unless all owners of a partition at rest have taken
// part, the partition is unconfirmed. It is scanned again, without a reset, once it is at rest or
// needs an owner that the scan has missed. Such scans are a minute apart until they succeed.
//
// # Being current
//
// A round is current if it has read all pages to their ends, nothing is unread or being scanned,
// every pending source has responded, and the responding members form a quorum of
// every partition. A member counts only if it has the coordinator's topology and is not catching
// up. In an unconfirmed partition, it does not count if the scan has missed it.
//
// # Losses
//
// A reset makes a copy equal to the data, even if the data has been lost. [CheckLoss] tells the two
// cases apart. A write may be lost once a majority of the owners of its partition has other disks
// than a cursor records, or journals that do not know the cursor's positions. A cursor cannot tell
// whether a former owner has handed over its data, so the topology records that; see ring.LastLoss.
package feed
