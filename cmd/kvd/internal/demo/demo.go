package demo

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/sync/errgroup"

	"kvd/cmd/kvd/internal/bulk"
	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/display"
	"kvd/cmd/kvd/internal/formats"
	"kvd/cmd/kvd/internal/platform"
	"kvd/lsm"
	"kvd/replication/client"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// Command returns the command "kvd demo".
func Command(env *cli.Env) *cobra.Command {
	var o demoOptions
	cmd := &cobra.Command{
		Use:   "demo [DIR]",
		Short: "Run a temporary cluster through node failures and verify that no data is lost",
		Long: `Start a five-node cluster on free ports in a temporary directory, and then:

  1. Import every file under DIR at W=QUORUM and read it back. By default, the demo
     imports the small source files of the Go installation.
  2. Kill one node while clients read and write, and show that no request fails. Then
     kill a second one: a default bucket refuses some requests and is never wrong, and a
     sloppy bucket accepts every write. A watcher follows the writes, and transactions move
     money between accounts on all partitions. Every snapshot must show the same total.
  3. Restart both nodes, one of them with an empty disk, and wait for repair.
  4. Add a sixth node, then kill another node permanently and replace it.
  5. Overwrite and delete keys, and check that no sibling or deleted value remains.
  6. Stop the cluster and verify on disk that all replicas are identical, that every
     acknowledged write and transfer is present, and that the watcher has an exact copy.

The clients write without a causal context. Except while the first node is killed, they send
each request to the next running node, as a load balancer would.

The demo deletes its files when it ends. With --keep, the cluster keeps running until you
press Ctrl-C, so that you can experiment with it.`,
		Args: func(_ *cobra.Command, args []string) error {
			if len(args) > 1 {
				return cli.Usagef("expected at most one directory, got %d arguments", len(args))
			}
			return nil
		},
	}
	cmd.Flags().DurationVar(&o.writing, "write-for", 3*time.Second,
		"how long clients write in step 2")
	cmd.Flags().BoolVar(&o.keep, "keep", false, "keep the cluster running until Ctrl-C")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if err := platform.CheckServer(); err != nil {
			return err
		}
		if len(args) == 1 {
			o.source = args[0]
		}
		return runDemo(cmd.Context(), env, o)
	}
	return cmd
}

// demoOptions are the flags of demo.
type demoOptions struct {
	source  string
	writing time.Duration
	keep    bool
}

// maxFileBytes is the size of the largest file that is imported. Of the Go sources, 89 % of the
// files are this small and hold 24 % of the bytes, which keeps the demo short.
func (o demoOptions) maxFileBytes() int64 {
	if o.source == "" {
		return 16 << 10
	}
	return wire.MaxObjectValueBytes
}

// demo is the state of one run. The run is a series of phases, which runDemo lists. They record
// what the clients have written, and the last phase compares that record with the disks of the
// nodes.
type demo struct {
	env     *cli.Env
	options demoOptions
	source  string // the directory that is imported
	temp    string // the directory with the nodes' data and certificates
	nodes   []*demoNode
	members []string        // the initial nodes, as ID=ADDRESS
	owners  [][]ring.NodeID // by partition
	client  *client.ClusterClient
	files   []string // keys, which are paths below source, ascending
	bytes   int64    // the total size of files
	written []writtenPair
	deleted map[string]bool // keys of the overwrite phase; true if the delete was acknowledged
	counter demoCounter
	bank    demoBank
	watcher demoWatcher
	start   time.Time

	rejected int // writes of any kind that were refused while at most one node was down
}

func runDemo(ctx context.Context, env *cli.Env, o demoOptions) (err error) {
	d := &demo{env: env, options: o, start: time.Now()}
	d.source, err = demoSource(ctx, o.source)
	if err != nil {
		return err
	}

	env.CleansUp.Store(true) // users often press Ctrl-C twice, and the cleanup is short
	d.temp, err = os.MkdirTemp("", "kvd-demo-")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, d.clean()) }()

	env.Client = cli.ClientSettings{TLS: filepath.Join(d.temp, "tls"), Timeout: time.Minute}
	for _, phase := range []func(context.Context) error{
		d.startNodes, d.load, d.readBack, d.writeThroughFailure, d.compareQuorums,
		d.restartAndRepair, d.scaleOut, d.overwrite, d.verifyDisks,
	} {
		err := phase(ctx)
		if ctx.Err() != nil {
			return errors.New("interrupted; the nodes were stopped and their files deleted")
		}
		if err != nil {
			return err
		}
	}

	if o.keep {
		d.say("\n%s", conclusion(d.rejected, time.Since(d.start)))
		if err := d.keep(ctx); err != nil && ctx.Err() == nil {
			return err
		}
		return nil // Ctrl-C is the normal way to end --keep
	}

	d.say("\n%s The nodes were stopped and their files deleted. Next steps:\n\n%s"+
		"  kvd                          start a node on ./kvd-data\n"+
		"  kvd put greeting 'hello'     write a key (in another terminal)\n"+
		"  kvd get greeting             read it\n"+
		"  kvd import --dir SOME/DIR    import a directory, one key per file\n"+
		"  kvd demo --keep              run the demo again and keep the cluster running\n",
		conclusion(d.rejected, time.Since(d.start)), installHint())
	return nil
}

// conclusion sums up a run in which no data was lost. Rejected writes are no error, because a busy
// machine can stall several nodes at once.
func conclusion(rejected int, took time.Duration) string {
	if rejected == 0 {
		return fmt.Sprintf("All checks passed in %s.", display.Duration(took))
	}
	return fmt.Sprintf("Finished in %s. No data was lost, but the cluster rejected %d of the "+
		"writes while at most one node was down. That is expected only on an overloaded machine.",
		display.Duration(took), rejected)
}

// say prints a line of narration. With -o json it goes to stderr, so that stdout has only JSON.
func (d *demo) say(format string, args ...any) {
	out := d.env.Stdout
	if d.env.Output == cli.OutputJSON {
		out = d.env.Stderr
	}
	fmt.Fprintf(out, format+"\n", args...)
}

// printMeasurements prints the measurements of a phase if the output is JSON.
func (d *demo) printMeasurements(name string, facts map[string]any) error {
	if d.env.Output != cli.OutputJSON {
		return nil
	}
	facts["phase"] = name
	return d.env.PrintJSON(facts)
}

// demoSource returns the directory to import.
func demoSource(ctx context.Context, dir string) (string, error) {
	if dir == "" {
		out, err := exec.CommandContext(ctx, "go", "env", "GOROOT").Output()
		if err != nil {
			return "", cli.Usagef("cannot find a Go installation to take sample files from; " +
				"specify a directory: kvd demo DIR")
		}
		dir = filepath.Join(strings.TrimSpace(string(out)), "src")
	}

	root, err := os.OpenRoot(dir)
	if err != nil {
		return "", err
	}
	defer root.Close()

	// Look for one file that is small enough. The second callback ignores the skipped entries.
	found := false
	err = bulk.WalkFiles(ctx, root, func(_ string, e fs.DirEntry) error {
		info, err := e.Info()
		if err != nil || info.Size() > lsm.MaxValueBytes {
			return nil
		}
		found = true
		return fs.SkipAll
	}, func(string, string, bool) {})

	if err == nil && !found {
		err = fmt.Errorf("%s contains no file that can be imported", dir)
	}
	return dir, err
}

// load imports the files, one pair each.
func (d *demo) load(ctx context.Context) error {
	root, err := os.OpenRoot(d.source)
	if err != nil {
		return err
	}
	defer root.Close()

	large := 0
	other := 0
	limit := d.options.maxFileBytes()
	err = bulk.WalkFiles(ctx, root, func(name string, e fs.DirEntry) error {
		info, err := e.Info()
		switch {
		case err != nil:
			other++
		case info.Size() > limit:
			large++
		default:
			d.files = append(d.files, name)
			d.bytes += info.Size()
		}
		return nil
	}, func(string, string, bool) { other++ })

	if err != nil {
		return err
	}

	slices.Sort(d.files) // key order differs from the order of the walk
	show := d.env.StartProgress("import", d.bytes)
	report := new(bulk.Report)
	to := bulk.Remote{Client: cli.Client{ClusterClient: d.client}}
	im := bulk.Importer{Store: to, Report: report, Progress: show,
		Options: bulk.ImportOptions{Dir: d.source, Durability: cli.DurabilityFlag(lsm.Sync)},
		Load:    func(it formats.Pair) ([]byte, error) { return root.ReadFile(it.File) }}
	start := time.Now()
	err = im.Run(ctx, func(_ context.Context, emit func(formats.Pair) error, _ *bulk.Report) error {
		for _, name := range d.files {
			if err := emit(formats.Pair{Key: []byte(name), File: name}); err != nil {
				return err
			}
		}
		return nil
	})

	took := time.Since(start)
	show.Stop()
	if err != nil {
		return err
	}
	if report.Failed > 0 {
		return fmt.Errorf("cannot read %d files in %s: %v", report.Failed, d.source,
			report.Notes[0])
	}

	d.say("Imported %s files from %s at W=QUORUM (synced on two nodes): %s in %s, %s.%s",
		display.Count(report.Pairs), d.source,
		display.Bytes(report.Bytes), display.Duration(took), display.Rate(report.Bytes, took),
		leftOut(large, other, limit))
	return d.printMeasurements("import", map[string]any{"files": report.Pairs,
		"bytes": report.Bytes, "seconds": took.Seconds(), "too_large": large, "other": other})
}

// leftOut describes the directory entries that the import has skipped.
func leftOut(large, other int, limit int64) string {
	s := ""
	if large > 0 {
		s += fmt.Sprintf(" Skipped %d files larger than %d KiB.", large, limit>>10)
	}
	if other > 0 {
		s += fmt.Sprintf(" Skipped %d entries that are not regular files.", other)
	}
	return s
}

// readBack gets every pair and compares it with its file, byte for byte.
func (d *demo) readBack(ctx context.Context) error {
	const readers = 16
	root, err := os.OpenRoot(d.source)
	if err != nil {
		return err
	}
	defer root.Close()

	show := d.env.StartProgress("read", d.bytes)
	group, ctx := errgroup.WithContext(ctx)
	var next atomic.Int64
	times := make([][]time.Duration, readers)
	start := time.Now()

	for r := range readers {
		nodes := d.newRotation(r)
		group.Go(func() error {
			for {
				i := int(next.Add(1)) - 1
				if i >= len(d.files) {
					return nil
				}

				name := d.files[i]
				sentAt := time.Now()
				v, err := nodes.get(ctx, name, client.ReadOptions{})
				if err != nil {
					return fmt.Errorf("%s: %w", name, err)
				}

				times[r] = append(times[r], time.Since(sentAt))
				want, err := root.ReadFile(name)
				if err != nil {
					return err
				}
				if err := sameAsFile(name, v.All, want); err != nil {
					return err
				}
				show.Add(len(want))
			}
		})
	}

	err = group.Wait()
	took := time.Since(start)
	show.Stop()
	if err != nil {
		return err
	}

	all := slices.Concat(times...)
	d.say("Read all files back at R=QUORUM and compared every byte: %s, %s reads per second, "+
		"p50 %s, p99 %s.", display.Rate(d.bytes, took),
		display.Count(int64(float64(len(all))/took.Seconds())),
		display.Duration(Percentile(all, 50)),
		display.Duration(Percentile(all, 99)))

	return d.printMeasurements("read", map[string]any{"files": len(all), "bytes": d.bytes,
		"seconds": took.Seconds(), "p50_seconds": Percentile(all, 50).Seconds(),
		"p99_seconds": Percentile(all, 99).Seconds()})
}

// sameAsFile returns an error unless values is exactly the content of the file.
func sameAsFile(name string, values [][]byte, want []byte) error {
	switch {
	case len(values) != 1:
		return fmt.Errorf("%s has %d values, but exactly one was written", name, len(values))
	case !bytes.Equal(values[0], want):
		at := 0
		for at < min(len(values[0]), len(want)) && values[0][at] == want[at] {
			at++
		}
		return fmt.Errorf("the value of %s differs from its file: got %d bytes, want %d, first "+
			"difference at byte %d", name, len(values[0]), len(want), at)
	}
	return nil
}

// Percentile sorts times in place and returns their qth percentile.
func Percentile(times []time.Duration, q int) time.Duration {
	if len(times) == 0 {
		return 0
	}
	slices.Sort(times)
	return times[(len(times)-1)*q/100]
}
