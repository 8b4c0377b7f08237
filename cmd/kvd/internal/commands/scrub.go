package commands

import (
	"context"
	"fmt"
	"time"

	"github.com/spf13/cobra"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/display"
	"kvd/cmd/kvd/internal/status"
	"kvd/lsm"
	"kvd/replication/client"
)

func scrubCommand(env *cli.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "scrub",
		Short: "Check all files of a running node for corruption",
		Long: `Make the node read its SSTables, manifest and write-ahead log (WAL) from disk
and verify their checksums. The scrub runs as fast as the latency of requests
allows. Every node also runs a throttled scrub in the background, once per
--scrub-period.

If the contents of a corrupt file are still in memory, the node rewrites the file.
The exit code is 1 if any corruption is found, even if it was repaired. See
docs/operations.md.`,
		Args: cli.NoArgs,
	}
	env.AddClientFlags(cmd)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		return env.WithClient(cmd.Context(), func(c *client.Client) error {
			ctx, cancel := context.WithTimeout(cmd.Context(), cli.CompactTimeout)
			defer cancel()
			return scrub(ctx, env, c)
		})
	}
	return cmd
}

// scrub runs a scrub on the node and shows its progress, which it polls from the node's status.
func scrub(ctx context.Context, env *cli.Env, c *client.Client) error {
	before, err := scrubMetrics(ctx, c)
	if err != nil {
		return err
	}

	show := env.StartProgress("scrub", before.BytesTotal)
	ended := make(chan struct{})
	watched := make(chan struct{})
	go func() {
		defer close(watched)
		watchScrub(ctx, c, before.Bytes, show, ended)
	}()
	report, err := c.Scrub(ctx)
	close(ended)
	<-watched
	show.Stop()

	if err != nil {
		return err
	}
	if err := printScrub(env, &report); err != nil {
		return err
	}
	if report.Found > 0 {
		return fmt.Errorf("found %s, repaired %d", display.Plural(report.Found, "corruption"),
			report.Healed)
	}
	return nil
}

// watchScrub updates the progress display until the scrub has ended. The node reports the total of
// all its scrubs, and bytes is that total before this one began.
func watchScrub(ctx context.Context, c *client.Client, bytes uint64, show *cli.Progress,
	ended <-chan struct{}) {
	tick := time.NewTicker(500 * time.Millisecond)
	defer tick.Stop()
	for {
		select {
		case <-ended:
			return
		case <-tick.C:
		}
		if m, err := scrubMetrics(ctx, c); err == nil && m.Bytes > bytes {
			show.AddBytes(int64(m.Bytes - bytes))
			bytes = m.Bytes
		}
	}
}

func scrubMetrics(ctx context.Context, c *client.Client) (lsm.ScrubMetrics, error) {
	s, err := status.Fetch(ctx, c)
	return s.Engine.Scrub, err
}

// corruptionJSON is the JSON form of one corruption.
type corruptionJSON struct {
	File   string `json:"file"`
	Offset int64  `json:"offset"` // -1: the whole file
	Reason string `json:"damaged"`
	Healed bool   `json:"healed"`
}

func printScrub(env *cli.Env, r *lsm.ScrubReport) error {
	for _, d := range r.Damages {
		if env.Output == cli.OutputJSON {
			if err := env.PrintJSON(corruptionJSON(d)); err != nil {
				return err
			}
			continue
		}
		outcome := "corrupt"
		if d.Healed {
			outcome = "repaired"
		}
		fmt.Fprintf(env.Stdout, "%s: %s: %s\n", outcome, fileLocation(d.File, d.Offset),
			display.Escape(d.Reason))
	}

	if env.Output == cli.OutputJSON {
		return env.PrintJSON(map[string]any{"files": r.Files, "bytes": r.Bytes,
			"seconds": r.Took.Seconds(), "damages": r.Found, "healed": r.Healed})
	}

	word := "ok"
	if r.Found > 0 {
		word = "checked"
	}

	_, err := fmt.Fprintf(env.Stdout, "%s: %s, %s in %s\n", word, display.Plural(r.Files, "file"),
		display.Bytes(r.Bytes), display.Duration(r.Took))
	return err
}
