// Package quorum is the Dynamo-style replication mode. It coordinates reads, writes, batches and
// scans at the consistency level of each request, with sloppy quorums, hedged requests and read
// repair, and it serves the replica side of these requests for other coordinators. It stores hints,
// but package repair delivers them.
package quorum
