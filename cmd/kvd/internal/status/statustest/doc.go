// Package statustest builds status.Cluster values for tests. A test starts from a healthy cluster
// of five nodes, applies a failure such as a node that is down or has lost its data, and then
// checks which issues are reported. No node runs.
package statustest
