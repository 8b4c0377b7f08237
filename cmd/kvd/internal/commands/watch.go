package commands

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/display"
	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/jsonform"
	"kvd/replication/client"
)

const watchHelp = `Watch prints the keys that begin with PREFIX, and then the new state of each key
that changes. The prefix must lie within a bucket that has a change feed; see "kvd bucket feed".
Several quick writes to a key can become one line, and a line can repeat.

A line has "put", a key and its values, or "del" and a key. "reset" means that some history is
missing, so the keys of some partitions are printed again.

To keep an exact copy, use -o json and apply these lines in order:

  {"reset":[7,8]}                             forget all keys of these partitions
  {"key":"a/1","value":"v","partition":7}     set a key; the fields are those of "kvd scan"
  {"key":"a/2","deleted":true,"partition":8}  delete a key
  {"cursor":"...","current":true}             the end of a batch

With --cursor-file, the command resumes where it stopped, even if it was killed. The file advances
once the output has been written, whether or not the next program in a pipeline has processed it.`

const watchExample = `  kvd watch cfg/
  kvd watch cfg/ --cursor-file cfg.cursor --until-current -o json`

// errCurrent ends a watch with --until-current.
var errCurrent = errors.New("the watcher is current")

func watchCommand(env *cli.Env) *cobra.Command {
	w := watcher{env: env}
	cmd := &cobra.Command{
		Use:     "watch PREFIX",
		Short:   "Print the keys with a prefix, and then follow their changes",
		Long:    watchHelp,
		Example: watchExample,
		Args:    cli.ExactArgs(1, "a prefix, such as cfg/"),
	}

	env.AddClientFlags(cmd)
	cmd.Flags().StringVar(&w.cursor.name, "cursor-file", "",
		"file in which to save the position in the feed, and from which to resume")
	cmd.Flags().BoolVar(&w.untilCurrent, "until-current", false,
		"exit once the output reflects all writes that were acknowledged before the command began")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if err := w.cursor.load(); err != nil {
			return err
		}
		return env.WithAnyNode(cmd.Context(), nil, func(c cli.Client) error {
			return w.run(cmd.Context(), c, []byte(args[0]))
		})
	}
	return cmd
}

// watcher is the state of kvd watch. The change feed delivers batches of keys, each with a cursor,
// which is the position from which a later watch can resume. A batch can begin with a reset of some
// partitions: their history is missing, so all their keys are sent again. The watcher is current
// when it has received all writes that were acknowledged before it asked.
type watcher struct {
	env          *cli.Env
	untilCurrent bool
	out          *bufio.Writer
	cursor       cursorFile
	obstacles    obstacleReporter
}

func (w *watcher) run(ctx context.Context, c cli.Client, prefix []byte) error {
	w.out = bufio.NewWriterSize(w.env.Stdout, 64<<10)
	w.cursor.output = w.env.Stdout
	err := c.Watch(ctx, prefix, w.cursor.latest, w.apply)
	// A signal is the normal way to end a watch without --until-current.
	if err == errCurrent || (err == ctx.Err() && !w.untilCurrent) {
		err = nil
	}
	if saveErr := w.cursor.save(); err == nil {
		return saveErr
	}
	return w.cursor.explain(err)
}

// apply prints a batch, and then advances the cursor.
func (w *watcher) apply(batch client.Changes) error {
	// If the process is killed while it prints the keys of a reset, the next run must repeat the
	// reset. Only the cursor that precedes this batch makes it do so, so that cursor is saved
	// first.
	if len(batch.Reset) > 0 {
		if err := w.cursor.save(); err != nil {
			return err
		}
	}

	if w.env.Output == cli.OutputJSON {
		printBatchJSON(w.out, &batch)
	} else {
		w.printBatch(&batch)
	}

	if err := w.out.Flush(); err != nil { // it also returns the error of an earlier write
		return err
	}
	if err := w.cursor.advance(batch.Cursor); err != nil {
		return err
	}

	if message := w.obstacles.observe(&batch, time.Now()); message != "" {
		fmt.Fprintln(w.env.Stderr, "kvd watch:", display.Escape(message))
	}
	if w.untilCurrent && batch.IsCurrent {
		return errCurrent
	}
	return nil
}

// printBatchJSON prints a batch as JSON lines. It ignores write errors, because out is a
// bufio.Writer whose Flush reports them.
func printBatchJSON(out io.Writer, batch *client.Changes) {
	lines := jsonform.NewJSONWriter(out)
	if len(batch.Reset) > 0 {
		_ = lines.Object(jsonform.ResetJSON{Reset: batch.Reset})
	}
	for i := range batch.Keys {
		_ = lines.Change(&batch.Keys[i])
	}
	_ = lines.Object(jsonform.MakeBatchEndJSON(batch))
}

// printBatch prints a batch as text. It omits the reset that begins a watch without a cursor,
// because no earlier output exists that the reset could invalidate.
func (w *watcher) printBatch(batch *client.Changes) {
	text := display.Printable
	if w.env.Output == cli.OutputRaw {
		text = func(b []byte) string { return string(b) }
	}
	if len(batch.Reset) > 0 && len(w.cursor.latest) > 0 {
		fmt.Fprintf(w.out, "reset\tthe keys of %s follow again\n",
			display.Plural(len(batch.Reset), "partition"))
	}

	for _, c := range batch.Keys {
		verb := "put"
		if len(c.Values.All) == 0 {
			verb = "del"
		}
		fmt.Fprintf(w.out, "%s\t%s", verb, text(c.Key))
		for i, value := range c.Values.All {
			fmt.Fprintf(w.out, "\t%s", text(value))
			end := frontend.ExpiryOf(c.Values, i)
			if !end.IsZero() && w.env.Output == cli.OutputTable {
				fmt.Fprintf(w.out, " (expires %s)", end.UTC().Format(time.RFC3339))
			}
		}
		fmt.Fprintln(w.out)
	}
}

// An obstacle is an error that delays a watcher without ending it. obstacleDelay is how long one
// must last to be reported. Shorter ones are normal during a restart or a topology change.
const obstacleDelay = 3 * time.Second

// obstacleReporter decides when to tell the user that a watcher is delayed, and has recovered.
type obstacleReporter struct {
	since      time.Time // of the obstacle; zero if there is none
	isReported bool
}

// observe returns the message for a batch, or "".
func (o *obstacleReporter) observe(batch *client.Changes, now time.Time) string {
	switch {
	case o.isReported && batch.IsCurrent:
		*o = obstacleReporter{}
		return "the output is current again"
	case o.isReported:
		// The user already knows of the delay, which lasts until the watcher is current.
	case batch.Obstacle == nil:
		o.since = time.Time{}
	case o.since.IsZero():
		o.since = now
	case now.Sub(o.since) >= obstacleDelay:
		o.isReported = true
		return fmt.Sprintf("changes are delayed, still trying: %v", batch.Obstacle)
	}
	return ""
}
