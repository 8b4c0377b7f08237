// Package service describes the node that the kvd package installs: its files, its user, and the
// service manager that runs it.
//
// The running service publishes a [Node], from which commands on the same machine learn how to
// reach it. Commands that run as root access the files of the service through [AsOwner].
package service

// The paths of the packaged service. The files in cmd/kvd/package use the same values.
const (
	ConfigDir  = "/etc/kvd"
	ConfigFile = ConfigDir + "/kvd.toml"
	// EnvironmentFile has environment variables, which take precedence over ConfigFile.
	EnvironmentFile = ConfigDir + "/kvd.env"
	// StateDir belongs to the service user.
	StateDir = "/var/lib/kvd"
	// TLSDir is the certificate directory of a node that joined with "kvd setup join". It is
	// outside the data directory, so that the node can rejoin with an empty one.
	TLSDir = StateDir + "/tls"
	// RuntimeDir exists while the service runs. It belongs to the service user.
	RuntimeDir = "/run/kvd"
)
