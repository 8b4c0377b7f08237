package main

import (
	"context"
	"os"
	"strings"

	"kvd/cmd/kvd/internal/commands"
	"kvd/lsm/procs"
	"kvd/netquic"
)

func main() {
	netquic.NoBufferWarning()
	if mayRunNode(os.Args[1:]) {
		go procs.Follow(context.Background())
	}
	os.Exit(commands.Run(os.Args[1:], os.Stdin, os.Stdout, os.Stderr))
}

// mayRunNode reports whether these arguments may run a node. Only a node adjusts GOMAXPROCS to its
// load, because the other commands end too soon to gain from that.
func mayRunNode(args []string) bool {
	return len(args) == 0 || args[0] == "serve" || strings.HasPrefix(args[0], "-")
}
