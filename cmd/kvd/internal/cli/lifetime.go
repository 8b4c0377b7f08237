package cli

import (
	"errors"
	"fmt"
	"time"

	"github.com/spf13/cobra"

	"kvd/cmd/kvd/internal/frontend"
)

// checkExpiry rejects --ttl together with --expires. Configure calls it for every command.
func checkExpiry(cmd *cobra.Command) error {
	if cmd.Flags().Changed("ttl") && cmd.Flags().Changed("expires") {
		return errors.New("--ttl and --expires cannot be used together")
	}
	return nil
}

// Lifetime is a flag for a positive duration. It also accepts days.
type Lifetime time.Duration

// String implements pflag.Value.
func (l *Lifetime) String() string {
	if *l == 0 {
		return ""
	}
	return time.Duration(*l).String()
}

// Type implements pflag.Value.
func (l *Lifetime) Type() string { return "duration" }

// Set implements pflag.Value.
func (l *Lifetime) Set(s string) error {
	d, err := frontend.ParseLifetime(s)
	*l = Lifetime(d)
	return err
}

// DefaultTTL is a flag for the default TTL of a cache bucket: a Lifetime, or "never" for 0.
type DefaultTTL time.Duration

// String implements pflag.Value.
func (t *DefaultTTL) String() string { return (*Lifetime)(t).String() }

// Type implements pflag.Value.
func (t *DefaultTTL) Type() string { return "duration" }

// Set implements pflag.Value.
func (t *DefaultTTL) Set(s string) error {
	if s == "never" {
		*t = 0
		return nil
	}
	if err := (*Lifetime)(t).Set(s); err != nil {
		return fmt.Errorf("%w, or never", err)
	}
	return nil
}
