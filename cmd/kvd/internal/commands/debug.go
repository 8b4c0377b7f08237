package commands

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/display"
	"kvd/cmd/kvd/internal/jsonform"
	"kvd/lsm"
	"kvd/lsm/kv"
	"kvd/lsm/vfs"
	"kvd/replication/node"
	"kvd/sstable"
)

// A node encodes the keys and values of its users before it stores them in the engine. The
// application ID of the database identifies the encoding, and node.UserPair reverses it.
// Variables and fields named "whose" hold that ID.
//
// An entry of the kind KindReference points to a large value in a separate value file.

// debugCommand inspects database files. Its subcommands work offline and do not modify their input.
func debugCommand(env *cli.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "debug",
		Short: "Inspect, verify and salvage database files offline",
		Long: `These commands read a checkpoint, or the data directory of a stopped node. They
never modify the files that they read. See docs/operations.md.`,
	}
	cli.RequireSubcommand(cmd)
	cmd.AddCommand(debugWalCommand(env), debugTableCommand(env), debugManifestCommand(env),
		debugFindCommand(env), debugVerifyCommand(env), debugSalvageCommand(env))
	return cmd
}

func requireFiles(_ *cobra.Command, args []string) error {
	if len(args) == 0 {
		return cli.Usagef("takes one or more files")
	}
	return nil
}

// eachFile calls fn for every file, continuing after errors.
func eachFile(files []string, fn func(name string) error) error {
	var errs []error
	for _, name := range files {
		if err := fn(name); err != nil {
			if !strings.Contains(err.Error(), name) {
				err = fmt.Errorf("%s: %w", name, err)
			}
			errs = append(errs, err)
		}
	}
	return errors.Join(errs...)
}

// entryJSON is one version of a key.
type entryJSON struct {
	File   string `json:"file"`
	Level  *int   `json:"level,omitempty"`
	Offset *int64 `json:"offset,omitempty"`
	Seq    uint64 `json:"seq"`
	Kind   string `json:"kind"`
	jsonform.PairJSON
	Bytes int  `json:"bytes"`
	Old   bool `json:"old,omitempty"` // the version is in an obsolete WAL segment

	ExpiresAt time.Time `json:"expires_at,omitzero"`
}

func makeEntryJSON(file string, seq sstable.Seq, kind sstable.Kind, key, value []byte) entryJSON {
	e := entryJSON{File: file, Seq: uint64(seq), Kind: kind.String()}
	if kind == lsm.KindExpiring {
		var at int64
		value, at = kv.SplitExpiry(value)
		e.ExpiresAt = time.Unix(0, at).UTC()
	}

	e.Bytes = len(value)
	if kind == lsm.KindReference {
		e.Bytes = sstable.ReferencedBytes(value)
	}

	if kind == sstable.KindDelete || kind == lsm.KindReference {
		e.PairJSON = jsonform.KeyJSON(key)
	} else {
		e.PairJSON = jsonform.MakePairJSON(key, value) // for a range deletion, its bounds
	}
	return e
}

func levelName(level int) string {
	if level == lsm.ValueLevel {
		return "value files"
	}
	return fmt.Sprintf("level %d", level)
}

// valueColumn formats a value, truncated to fit on a line.
func valueColumn(kind sstable.Kind, value []byte) string {
	const maxBytes = 60
	switch {
	case kind == sstable.KindDelete:
		return ""
	case kind == lsm.KindReference:
		return fmt.Sprintf("(%d bytes in a value file)", sstable.ReferencedBytes(value))
	case kind == lsm.KindExpiring:
		value, at := kv.SplitExpiry(value)
		return valueColumn(lsm.KindPut, value) + " until " +
			time.Unix(0, at).UTC().Format(time.RFC3339)
	case kind == lsm.KindDeleteRange && len(value) == 0:
		return "to the last key"
	case kind == lsm.KindDeleteRange:
		return "up to " + display.Printable(value)
	}

	if len(value) > maxBytes {
		return display.Printable(value[:maxBytes]) + fmt.Sprintf("... (%d bytes)", len(value))
	}
	return display.Printable(value)
}

func debugWalCommand(env *cli.Env) *cobra.Command {
	return &cobra.Command{
		Use:   "wal FILE...",
		Short: "Print every write in write-ahead log (WAL) segments",
		Args:  requireFiles,
		RunE: func(_ *cobra.Command, args []string) error {
			return eachFile(args, func(name string) error { return debugWal(env, name) })
		},
	}
}

func debugWal(env *cli.Env, name string) error {
	t := env.NewTable("OFFSET", "SEQ", "KIND", "KEY", "VALUE")
	// The application ID tells how to translate stored keys and values to those of the user. If it
	// is unknown, the writes are shown as they are stored.
	var whose lsm.ApplicationID
	if layout, err := lsm.InspectLayout(vfs.OS, filepath.Dir(name)); err == nil {
		whose = layout.Whose
	}

	info, err := lsm.InspectLog(vfs.OS, name, func(w lsm.LogWrite) error {
		w.Key, w.Value = node.UserPair(whose, w.Key, w.Value)
		e := makeEntryJSON(name, w.Seq, w.Kind, w.Key, w.Value)
		e.Offset = &w.Offset
		t.Add(e, fmt.Sprint(w.Offset), fmt.Sprint(w.Seq), w.Kind.String(), display.Printable(w.Key),
			valueColumn(w.Kind, w.Value))
		return nil
	})

	if err := errors.Join(t.Flush(), err); err != nil {
		return err
	}

	fmt.Fprintf(env.Stderr, "%s: segment %d: %d frames, %d records, %d writes, sequence %d to %d, "+
		"positions %d to %d, synced to %d\n", name, info.Header.Segment, info.Frames, info.Records,
		info.Writes, info.FirstSeq, info.LastSeq, info.FirstPos, info.End, info.Durable)
	fmt.Fprintf(env.Stderr, "%s: ends at offset %d: %s", name, info.StopOffset, info.Stop)
	if info.Beyond > 0 {
		fmt.Fprintf(env.Stderr, "; %d valid frames follow, which indicates a torn write or "+
			"corruption (run kvd debug verify to find out which)", info.Beyond)
	}
	fmt.Fprintln(env.Stderr)
	return nil
}

func debugTableCommand(env *cli.Env) *cobra.Command {
	var entries bool
	cmd := &cobra.Command{
		Use:   "sst FILE...",
		Short: "Verify SSTables and print their properties",
		Args:  requireFiles,
	}
	cmd.Flags().BoolVar(&entries, "entries", false, "also list the entries of each SSTable")
	cmd.RunE = func(_ *cobra.Command, args []string) error {
		return eachFile(args, func(name string) error { return debugTable(env, name, entries) })
	}
	return cmd
}

func debugTable(env *cli.Env, name string, entries bool) error {
	if _, err := os.Stat(name); err != nil {
		return err
	}

	layout, err := lsm.InspectLayout(vfs.OS, filepath.Dir(name))
	if err != nil {
		return err
	}

	table := layout.Table(name)
	if table == nil {
		return fmt.Errorf("%s does not list this SSTable: the file is obsolete or unfinished",
			layout.Manifest)
	}

	return layout.InspectTable(vfs.OS, *table, func(r *sstable.Reader) error {
		if err := printTable(env, name, table.Level, r.Properties()); err != nil {
			return err
		}
		if entries {
			if err := printEntries(env, name, layout.Whose, r); err != nil {
				return err
			}
		}
		if err := r.Verify(); err != nil {
			return err
		}
		fmt.Fprintf(env.Stderr, "%s: all blocks verified\n", name)
		return nil
	})
}

func printTable(env *cli.Env, name string, level int, m sstable.Properties) error {
	t := env.NewTable("TABLE", name)
	if env.Output == cli.OutputJSON {
		t.Add(map[string]any{"file": name, "level": level, "bytes": m.Bytes, "entries": m.Entries,
			"tombstones": m.Tombstones, "blocks": m.Blocks, "raw_bytes": m.RawBytes,
			"smallest": m.Smallest.String(), "largest": m.Largest.String(),
			"min_seq": m.MinSeq, "max_seq": m.MaxSeq, "filter_keys": m.FilterKeys,
			"value_file": m.IsValueFile, "referenced_bytes": m.ReferencedBytes})
		return t.Flush()
	}

	row := func(name, format string, args ...any) { t.Add(nil, name, fmt.Sprintf(format, args...)) }
	row("number", "%d, UID %016x, %s", m.Num, m.UID, levelName(level))
	row("size", "%d bytes in %d data blocks, %d bytes uncompressed, %d bytes of keys and values",
		m.Bytes, m.Blocks, m.BlockBytes, m.RawBytes)
	row("entries", "%d, including %d tombstones; %d keys in the bloom filter", m.Entries,
		m.Tombstones, m.FilterKeys)
	if m.ReferencedBytes > 0 {
		row("references", "%d bytes in value files", m.ReferencedBytes)
	}

	row("keys", "%v to %v", m.Smallest, m.Largest)
	row("sequence", "%d to %d", m.MinSeq, m.MaxSeq)
	return t.Flush()
}

func printEntries(env *cli.Env, name string, whose lsm.ApplicationID, r *sstable.Reader) error {
	t := env.NewTable("SEQ", "KIND", "KEY", "VALUE")
	it := r.NewIter(sstable.IterOptions{NoFill: true})
	for ok := it.First(); ok; ok = it.Next() {
		k := it.Key()
		key, value := node.UserPair(whose, k.User, it.Value())
		if k.Kind() == lsm.KindReference {
			value = it.Value() // a length, which must not be decoded as an object
		}
		t.Add(makeEntryJSON(name, k.Seq(), k.Kind(), key, value), fmt.Sprint(k.Seq()),
			k.Kind().String(), display.Printable(key), valueColumn(k.Kind(), value))
	}
	return errors.Join(it.Err(), it.Close(), t.Flush())
}

func debugManifestCommand(env *cli.Env) *cobra.Command {
	return &cobra.Command{
		Use:   "manifest FILE...",
		Short: "Print every edit in manifest files",
		Args:  requireFiles,
		RunE: func(_ *cobra.Command, args []string) error {
			return eachFile(args, func(name string) error { return debugManifest(env, name) })
		},
	}
}

func debugManifest(env *cli.Env, name string) error {
	t := env.NewTable("EDIT", "WHAT")
	err := lsm.InspectManifest(vfs.OS, name, func(e lsm.ManifestEdit) error {
		add := func(format string, args ...any) {
			what := fmt.Sprintf(format, args...)
			t.Add(map[string]any{"file": name, "edit": e.Number, "what": what},
				fmt.Sprint(e.Number), what)
		}

		if e.DatabaseID != 0 {
			add("database %016x", e.DatabaseID)
		}
		if e.LogSegment != 0 {
			add("WAL starts at segment %06d, position %d", e.LogSegment, e.LogStart)
		}
		if e.LastSeq != 0 {
			add("last sequence %d", e.LastSeq)
		}
		if e.NextFile != 0 {
			add("next file %d", e.NextFile)
		}

		for _, r := range e.Removed {
			add("remove table %06d from %s", r.Num, levelName(r.Level))
		}
		for _, a := range e.Added {
			add("add table %06d to %s: %d entries, %d bytes, %v to %v", a.Meta.Num,
				levelName(a.Level), a.Meta.Entries, a.Meta.Bytes, a.Meta.Smallest, a.Meta.Largest)
		}

		// Deleted has the new range tombstones, and Ended those that no longer cover any data.
		for _, t := range e.Deleted {
			add("delete %v", t)
		}
		for _, t := range e.Ended {
			add("finished deleting %v", t)
		}
		return nil
	})

	return errors.Join(t.Flush(), err)
}
