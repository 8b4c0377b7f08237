// Package commands builds the command tree of kvd and implements the client and maintenance
// commands, one file per command or group of subcommands. Each command is a function of a cli.Env.
// [Run] executes one command line and returns its exit code. The commands serve, import, export and
// demo are in the packages daemon, bulk and demo.
package commands
