package bulk

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/display"
	"kvd/cmd/kvd/internal/formats"
	"kvd/cmd/kvd/internal/hashpages"
	"kvd/replication/client"
)

// exportOptions are the flags of export.
type exportOptions struct {
	dir, jsonl, data string
	keys             cli.KeyRange
	resume           bool
}

const exportHelp = `Export writes all keys and values, or a range of them, in one of two formats.
With --jsonl, each key becomes one line of JSON in FILE, or on stdout if FILE is "-". With --dir,
each key becomes a file under DIR; for example, the key "a/b" becomes DIR/a/b.

With --dir, the following keys are skipped and the exit code is 1. Use --jsonl to export them.

  - keys that are not valid relative paths, such as "../x", "/x" and "a//b"
  - keys whose path conflicts with another key, such as "a" and "a/b"
  - keys with an expiry time

If a key has siblings (concurrent values), only the most recently written value is exported, and
the exit code is 1. "kvd get KEY" lists the siblings and prints a command that resolves them.

If most replicas of a partition are unreachable, the export continues with the others. It may then
lack acknowledged writes, and the exit code is 1.

A running node keeps accepting writes during an export, so the result is not a point-in-time
snapshot. For a snapshot of a standalone node, create a checkpoint and export it with --data.`

const exportExample = `  kvd export --jsonl all.jsonl
  kvd export --dir photos --prefix photo/
  kvd export --data snapshot --jsonl -    # read a checkpoint without a running node`

// ExportCommand returns the command "kvd export".
func ExportCommand(env *cli.Env) *cobra.Command {
	var o exportOptions
	cmd := &cobra.Command{
		Use:     "export --dir DIR | --jsonl FILE",
		Short:   "Dump keys to a JSON Lines file or a directory of files",
		Long:    exportHelp,
		Example: exportExample,
		Args:    cli.NoArgs,
	}

	env.AddClientFlags(cmd)
	f := cmd.Flags()
	f.StringVar(&o.dir, "dir", "", "write one file per key to this new or empty directory")
	f.StringVar(&o.jsonl, "jsonl", "", `write JSON Lines to this new file, or to stdout if "-"`)
	f.StringVar(&o.data, "data", "", "read this data directory or checkpoint instead of a node")
	f.BoolVar(&o.resume, "resume", false,
		"allow a non-empty --dir; existing files are overwritten only if their content differs")
	o.keys.AddFlags(cmd)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		if (o.dir == "") == (o.jsonl == "") {
			return cli.Usagef("specify exactly one of --dir and --jsonl")
		}
		return runExport(cmd.Context(), env, o)
	}
	return cmd
}

// sink is the destination of an export. write is not called again after it fails. The argument of
// finish says whether every pair in the range was written.
type sink interface {
	write(key, value []byte, end time.Time) error // end is the expiry time, or zero
	finish(complete bool) error
}

// runExport scans the selected keys and writes them to the sink that the flags name.
func runExport(ctx context.Context, env *cli.Env, o exportOptions) (err error) {
	lower, upper, err := o.keys.Bounds()
	if err != nil {
		return err
	}

	report := new(Report)
	s, err := openStore(ctx, env, o.data, true) // true: read-only
	if err != nil {
		return err
	}

	to, err := openSink(env, o, report)
	if err != nil {
		return errors.Join(err, s.Close())
	}

	// A large Redis hash or set is stored in several keys, and hashSink exports it as one value;
	// see hashexport.go.
	to = hashSink{sink: to, fetch: fetchFrom(ctx, s), report: report, isDirectory: o.dir != "",
		hasOwner: map[hashpages.ID]bool{}}
	show := env.StartProgress("export", -1) // -1: the total size is unknown
	write := func(key []byte, v client.Values) error {
		if others := len(v.All) - 1; others > 0 {
			report.skip(string(key), fmt.Sprintf("%s (only the latest value is exported); "+
				"see: kvd get %s", display.Plural(others, "sibling value"), display.Printable(key)),
				true) // true: it counts as a failure
		}
		show.Add(len(v.All[0]))
		return to.write(key, v.All[0], cli.ExpiryOf(v, 0))
	}

	hadQuorum, err := scanForExport(ctx, s, lower, upper, write)
	show.Stop()
	err = errors.Join(err, to.finish(err == nil), s.Close())
	// With --jsonl -, the data is on stdout, so no summary may be printed there.
	if o.jsonl == "-" {
		report.printNotes(env, "kvd export")
	} else {
		did := "exported"
		if err != nil {
			did = "export incomplete: wrote"
		}
		err = report.Conclude(env, "kvd export", did, err)
	}

	if err != nil {
		return err
	}
	if !hadQuorum {
		return errNoQuorum
	}
	return report.Outcome("keys")
}

func openSink(env *cli.Env, o exportOptions, report *Report) (sink, error) {
	switch {
	case o.dir != "":
		return newDirectorySink(o.dir, o.resume, report)
	case o.jsonl == "-":
		return newLineSink(env.Stdout, report), nil
	}
	// Every line of an export begins with this text, by which an earlier partial file is
	// recognized.
	f, err := createOutput(o.jsonl, `{"key`)
	if err != nil {
		return nil, err
	}
	s := newLineSink(f, report)
	s.close = f.finish
	return s, nil
}

// lineSink writes JSON Lines.
type lineSink struct {
	w      *bufio.Writer
	e      *json.Encoder
	report *Report
	failed bool // write has already reported an error, so finish omits the same one from Flush
	close  func(complete bool) error
}

func newLineSink(w io.Writer, report *Report) *lineSink {
	s := &lineSink{w: bufio.NewWriterSize(w, 256<<10), report: report}
	s.e = json.NewEncoder(s.w)
	s.e.SetEscapeHTML(false)
	s.close = func(bool) error { return nil }
	return s
}

func (s *lineSink) write(key, value []byte, end time.Time) error {
	if err := s.e.Encode(formats.ExpiringPairJSON(key, value, end)); err != nil {
		s.failed = true
		return err
	}
	s.report.Wrote(key, value)
	return nil
}

func (s *lineSink) finish(complete bool) error {
	err := s.w.Flush()
	complete = complete && err == nil
	if s.failed {
		err = nil
	}
	return errors.Join(err, s.close(complete))
}
