// Package cluster is the shell of a cluster member: the goroutines, clocks and storage around the
// state machine of package internal/core. It is not API: it is importable for package server and
// the kvd command, and may change in any release. To embed a member, call
// [kvd/replication/server.Open].
//
// A [Cluster] opens no network connection. Call [New], connect [Options].Send and
// [Cluster.HandlePeer] to the peer transport, and call [Cluster.Run]. Close the database after the
// transport and Run have stopped.
//
// # Errors
//
// The failure of a request is encoded in its response. Opening a database that belongs to another
// node fails with a [ring.IdentityError]. [Cluster.Gone] reports that a node is no longer a member
// and must stop.
//
// # Merkle trees
//
// Merkle trees are stored in the database. A member rebuilds them if an older binary has run on the
// directory, if the directory was salvaged, or if it contains corrupt files. Meanwhile it serves
// requests and receives hints and read repairs, but takes no part in anti-entropy.
//
// # Users
//
// The topology holds the version and hash of the users. A change stores the new users on a majority
// of the voters and then replaces that reference, and members fetch them from any peer. A member
// that knows of newer users but has not received them within 2 seconds refuses all users until it
// has. An administrative change is authorized again when it commits; a forced recovery uses the
// latest users that a surviving member knows.
package cluster
