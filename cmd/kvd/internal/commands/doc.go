// Package commands builds the command tree of kvd and implements the client and maintenance
// commands, one file per command or group of subcommands. Each command is a function of a cli.Env.
// [Run] executes one command line and returns its exit code. The commands serve, import, export and
// demo are in the packages daemon, bulk and demo.
//
// Many commands call the client's Members method. With a nil change, it only returns the members,
// the bucket rules and the settings. With a ring.Change, it applies that change or, if its last
// argument is true, only returns the plan for it. A member in the state "lost" has been declared
// dead.
package commands
