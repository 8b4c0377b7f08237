// Package access implements kvd's users and permissions. One model serves every protocol. Apart
// from the types that the methods of client.Users take and return, the package is not part of the
// stable API.
//
// A [Policy] is an immutable set of users. A user has read or write rights on key prefixes, and may
// be an administrator, who may do everything. A user authenticates with a generated token, of which
// only the SHA-256 hash is stored, or with a client certificate that has the user's name.
//
// A [Guard] holds the current Policy of a node. A server calls [Guard.Login] for a connection, and
// asks the resulting [Session] before every request. The Session follows changes of the Policy, so
// a revocation also applies to open connections. Until a Policy is enabled, everything is allowed.
//
// The package does not store or replicate a Policy; packages node and cluster do.
package access
