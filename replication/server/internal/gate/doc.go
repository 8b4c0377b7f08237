// Package gate authenticates the connections of the native protocol, checks each request against
// the caller's permissions, and writes the audit log of administrative requests.
//
// It stands between the transport and the node. A request is checked on the node that receives it
// from the client. Requests that nodes forward to each other use peer connections, which only
// members can open. The users may change while an administrative change waits. The gate therefore
// attaches the client's credentials to it (an access.Caller), by which it is authorized again when
// it commits.
//
// The tables in rules.go have one rule per request kind and per administrative command. A request
// without a rule is never executed while authentication is enabled.
package gate
