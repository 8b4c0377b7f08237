// Package daemon implements "kvd serve". It turns the flags into a server.Config, runs the node
// with kvd/replication/server, and attaches what an embedded node does not have: the HTTP, Redis
// and memcached front ends, the admin port with metrics, health probes and the web page, scheduled
// backups, on-demand restore, and the readiness notification for systemd.
//
// docs/reference/nodes.md describes how a node bootstraps, shuts down and divides its resources.
// For the code that divides them, see server.Config.MemoryPlan, connlimit and kvd/lsm/procs.
//
// A node is either standalone or a member of a cluster. A standalone node can be converted to the
// first member of a new cluster while its process runs. A nodeDaemon therefore holds what lasts as
// long as the process, and a servedNode holds what is opened again after a conversion.
package daemon
