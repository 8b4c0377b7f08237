// Package setup implements "kvd setup", which turns packaged services into a cluster and gives
// clients access to it.
//
// Every command validates what it can before it changes anything, and can be repeated: after an
// interruption it continues, and after a success it changes nothing. No command deletes data.
//
// "init" gives the node the local address that routes to the invited nodes, and "join" uses the one
// in the invitation. If that is ambiguous, the command lists the addresses. Host names go only into
// certificates: nodes reach each other by IP address. "join" and "client" change nothing if the
// cluster is unreachable, and "client" warns about each node that it cannot reach.
//
// The packaged service is the node that the kvd package installs; see package service. An
// invitation is a file with the certificate and private key of a new node, the CA certificate and
// the addresses of the members. A credentials file has the same for a client. Both are first
// unpacked into a temporary staging directory, so that they can be tested before anything is
// installed.
package setup
