// Package cli provides what all kvd commands share. An [Env] holds the standard streams and the
// settings of one run, resolves each setting from its flag, the environment or the configuration
// file, connects to a standalone node or a cluster, prints tables, JSON and progress, and turns an
// error into a message, a hint and an exit code.
//
// The package defines no commands, and imports no package that does.
package cli
