package main

import (
	"errors"
	"time"

	"github.com/spf13/cobra"

	"kvd/cmd/kvd/door"
)

// checkExpiry is for every command.
func checkExpiry(cmd *cobra.Command) error {
	if cmd.Flags().Changed("ttl") && cmd.Flags().Changed("expires") {
		return errors.New("--ttl and --expires cannot be used together")
	}
	return nil
}

// lifetime is a flag that is a duration above 0, also in days.
type lifetime time.Duration

func (l *lifetime) String() string {
	if *l == 0 {
		return ""
	}
	return time.Duration(*l).String()
}

func (l *lifetime) Type() string { return "duration" }

func (l *lifetime) Set(s string) error {
	d, err := door.ParseLifetime(s)
	*l = lifetime(d)
	return err
}
