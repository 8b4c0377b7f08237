package bulk

import (
	"context"
	"errors"
	"io"
	"io/fs"
	"os"
	"runtime/debug"
	"sync"

	"github.com/spf13/cobra"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/formats"
	"kvd/lsm"
	"kvd/lsm/procs"
	"kvd/replication/client"
)

// ImportOptions are the flags of import. Other commands that run an Importer, such as demo and
// restore, set the exported fields.
type ImportOptions struct {
	Dir, file, data string // source (Dir or file) and destination (data, else a node)
	read            formats.Options
	isExport        bool // --jsonl has named the file
	Prefix          string
	Durability      cli.DurabilityFlag
	hasDurability   bool // the user has set --durability
	Resume          bool
	Verify          bool
	skipLarge       bool
}

const importHelp = `Import loads key-value pairs from FILE, or from stdin if FILE is "-".
The input may be compressed with gzip. Its format is detected automatically unless --form is given:

  csv    a header with the columns key, value and optionally expires, then one pair per row;
         separated by , ; | or tab
  tsv    the same as csv, but a file without a header is assumed to be separated by tabs
  json   {"k":"v",...}, [["k","v"],...] or [{"key":"k","value":"v"},...]
  jsonl  one {"key":"k","value":"v"} per line; binary data is base64 in key_b64 and value_b64
  redis  one SET KEY VALUE [EX SECONDS] per line, quoted as for redis-cli
  rdb    a snapshot of Redis or Valkey; its keys go to the bucket atomic, or to the
         bucket that --prefix NAME/ selects

With --dir, import loads every regular file under DIR. The key is the path of the file relative to
DIR, and the value is its content. Symbolic links and special files cannot be stored.

A record that cannot be stored is listed on stderr with its position, and the exit code is then 1.
When import reports success, all data is on disk, regardless of --durability. To continue an
interrupted import, run the same command with --resume.`

const importExample = `  kvd import users.csv --columns id,name
  kvd import dump.rdb
  kvd import --dir /etc --prefix etc/
  kvd export --jsonl - --addr source:7400 | kvd import --jsonl -`

// ImportCommand returns the command "kvd import".
func ImportCommand(env *cli.Env) *cobra.Command {
	o := ImportOptions{Durability: cli.DurabilityFlag(lsm.Async)}
	var jsonl string
	cmd := &cobra.Command{
		Use:     "import FILE | --dir DIR",
		Short:   "Load keys from CSV, JSON, a Redis dump or a directory of files",
		Long:    importHelp,
		Example: importExample,
	}

	env.AddClientFlags(cmd)
	f := cmd.Flags()
	f.StringVar(&o.Dir, "dir", "", "import every regular file under this directory")
	f.StringVar(&jsonl, "jsonl", "",
		"import this JSON Lines file; like FILE --form jsonl, but an empty pipe is an error")
	o.read.AddFlags(f)
	f.StringVar(&o.data, "data", "", "write directly to this data directory instead of a node")
	f.StringVar(&o.Prefix, "prefix", "", "prefix to add to every key")
	f.Var(&o.Durability, "durability",
		"durability of each batch on a standalone node: sync, async or nosync; an import into "+
			"a cluster always uses sync")
	f.BoolVar(&o.Resume, "resume", false, "skip keys that already have the value to be imported")
	f.BoolVar(&o.Verify, "verify", true, "read every key back and compare it with the input")
	f.BoolVar(&o.skipLarge, "skip-large", false,
		"with --dir, do not fail because of files that exceed the maximum value size")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		o.hasDurability = cmd.Flags().Changed("durability")
		if err := o.setSource(args, jsonl); err != nil {
			return err
		}
		return runImport(cmd.Context(), env, o)
	}
	return cmd
}

// setSource sets the source of the import from the arguments and --jsonl.
func (o *ImportOptions) setSource(args []string, jsonl string) error {
	if jsonl != "" {
		if o.read.Format != "" {
			return cli.Usagef("--jsonl and --form cannot be used together")
		}
		args = append(args, jsonl)
		o.read.Format = formats.JSONL
		o.isExport = true
	}

	if len(args) > 1 {
		return cli.Usagef("takes one file, got %d", len(args))
	}
	if (o.Dir == "") == (len(args) == 0) {
		return cli.Usagef("specify exactly one of FILE, --dir and --jsonl")
	}

	if len(args) == 1 {
		o.file = args[0]
	}
	return o.read.Check(o.Dir != "")
}

// runImport opens the source and the store, imports, and prints the report.
func runImport(ctx context.Context, env *cli.Env, o ImportOptions) error {
	// A long line or a large collection takes much of a small container's memory. By default, the
	// garbage collector would let the heap grow to twice that. A lower GOMEMLIMIT stays in force.
	debug.SetMemoryLimit(min(debug.SetMemoryLimit(-1), procs.MemoryLimit()/4*3))

	source, total, err := openSource(ctx, env, o)
	if err != nil {
		return err
	}
	defer source.close()

	report := new(Report)
	s, err := openStore(ctx, env, o.data, false) // false: not read-only
	if err != nil {
		return err
	}

	if isCluster(s) {
		if o.hasDurability && lsm.Durability(o.Durability) != lsm.Sync {
			return errors.Join(cli.Usagef("--durability %v requires a standalone node; a cluster "+
				"syncs every write of an import", &o.Durability), s.Close())
		}
		o.Durability = cli.DurabilityFlag(lsm.Sync)
	}

	show := env.StartProgress("import", total)
	im := Importer{Store: s, Options: o, Report: report, Progress: show, Load: source.load,
		file: source.file}
	err = im.Run(ctx, source.walk)
	show.Stop()

	// Batches are written concurrently, so others may have been applied although one was refused.
	if im.hasSent.Load() &&
		(errors.Is(err, client.ErrDenied) || errors.Is(err, client.ErrUnauthenticated)) {
		err = &cli.PartialError{Err: err}
	}

	closeErr := s.Close()
	did := "imported" // the words with which the report introduces its counts
	what := "files"   // the name of the imported items
	if err = errors.Join(err, closeErr); err != nil {
		did = "import incomplete and not synced to disk: wrote"
		// Synced batches are durable on a node, and closing an offline database syncs it.
		if lsm.Durability(o.Durability) == lsm.Sync || (o.data != "" && closeErr == nil) {
			did = "import incomplete: durably wrote"
		}
	}

	if err = report.Conclude(env, "kvd import", did, err); err != nil {
		return err
	}

	if o.file != "" {
		what = "pairs"
	}
	return report.Outcome(what)
}

// source is the input of an import.
type source struct {
	file  string // its name, when it is a file of pairs
	walk  walkFunc
	load  func(it formats.Pair) ([]byte, error) // see Importer.Load
	close func()
}

// openSource opens the input. total is its size in bytes, or -1 if unknown.
func openSource(ctx context.Context, env *cli.Env, o ImportOptions) (s source, total int64,
	err error) {
	if o.Dir != "" {
		return openDirectory(ctx, env, o)
	}

	reading, stopReading := context.WithCancel(ctx)
	in := io.NopCloser(cli.NewInput(reading, env.Stdin))
	name := "stdin"
	isPipe := cli.IsPipe(env.Stdin)
	if o.file != "-" {
		if in, err = cli.OpenInput(reading, o.file); err != nil {
			stopReading()
			return s, 0, err
		}
		name = o.file
		info, err := os.Stat(name)
		isPipe = err == nil && info.Mode()&cli.PipeModes != 0
	}

	// The input is opened once: a file here, and stdin only when the walk begins.
	file := &inputFile{name: name, in: in, isPipe: isPipe, options: o, notices: env.Stderr}
	open := sync.OnceValues(func() (walkFunc, error) { return file.open(reading) })
	if o.file != "-" { // fail before a data directory is created
		if _, err := open(); err != nil {
			stopReading()
			return s, 0, errors.Join(err, in.Close())
		}
	}

	s.file = name
	s.close = func() {
		stopReading()
		file.close()
	}
	s.load = func(it formats.Pair) ([]byte, error) { return it.Value, nil }
	s.walk = func(ctx context.Context, emit func(formats.Pair) error, report *Report) error {
		defer context.AfterFunc(ctx, stopReading)() // a failed write must not wait for a pipe
		walk, err := open()
		if err != nil {
			return err
		}
		return walk(ctx, emit, report)
	}
	return s, -1, nil
}

func openDirectory(ctx context.Context, env *cli.Env, o ImportOptions) (s source, total int64,
	err error) {
	// os.Root prevents an escape through a symbolic link that is created during the import.
	root, err := os.OpenRoot(o.Dir)
	if err != nil {
		return s, 0, err
	}

	total = -1
	// Only the progress display on a terminal needs the total, which costs a walk of its own.
	if cli.IsTerminal(env.Stderr) {
		total = 0
		// Errors are reported by the second walk, which does the import.
		_ = WalkFiles(ctx, root, func(_ string, d fs.DirEntry) error {
			if info, err := d.Info(); err == nil && info.Size() <= lsm.MaxValueBytes {
				total += info.Size()
			}
			return nil
		}, func(string, string, bool) {})
	}

	s.close = func() { _ = root.Close() } // opened read-only
	s.load = func(it formats.Pair) ([]byte, error) { return root.ReadFile(it.File) }
	s.walk = func(ctx context.Context, emit func(formats.Pair) error, report *Report) error {
		return WalkFiles(ctx, root, func(name string, d fs.DirEntry) error {
			info, err := d.Info()
			if err != nil {
				report.skip(name, err.Error(), true)
				return nil
			}
			return emit(formats.Pair{Key: []byte(o.Prefix + name), File: name, Size: info.Size()})
		}, report.skip)
	}
	return s, total, nil
}

// WalkFiles calls file for every regular file of root and skip for everything else. The last
// argument of skip tells a failure, such as an unreadable entry, from an expected omission.
func WalkFiles(ctx context.Context, root *os.Root, file func(name string, d fs.DirEntry) error,
	skip func(name, reason string, failure bool)) error {
	return fs.WalkDir(anyNames{root}, ".", func(name string, d fs.DirEntry, err error) error {
		switch {
		case ctx.Err() != nil:
			return ctx.Err()
		case err != nil && name == ".":
			return err
		case err != nil:
			skip(name, err.Error(), true)
			if d != nil && d.IsDir() {
				return fs.SkipDir
			}
			return nil
		case d.IsDir() && servesData(root, name):
			// Its files change while they are read. Skipping it is a failure only if it is the
			// directory that the user asked for.
			skip(name, "data directory of a running kvd", name == ".")
			return fs.SkipDir
		case d.IsDir():
			return nil
		case !d.Type().IsRegular():
			skip(name, kindOfFile(d.Type()), true)
			return nil
		}

		return file(name, d)
	})
}

// anyNames adapts an os.Root to fs.FS. Unlike Root.FS, it accepts names that are not valid UTF-8.
type anyNames struct{ *os.Root }

func (a anyNames) Open(name string) (fs.File, error) { return a.Root.Open(name) }

func kindOfFile(mode fs.FileMode) string {
	switch {
	case mode&fs.ModeSymlink != 0:
		return "symbolic link; to import its target, copy the directory with cp -RL first"
	case mode&fs.ModeNamedPipe != 0:
		return "named pipe"
	case mode&fs.ModeSocket != 0:
		return "socket"
	case mode&fs.ModeDevice != 0:
		return "device"
	}
	return "not a regular file"
}
