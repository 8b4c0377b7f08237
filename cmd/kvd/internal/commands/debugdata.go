package commands

import (
	"errors"
	"fmt"

	"github.com/spf13/cobra"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/display"
	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/replication/node"
)

func debugFindCommand(env *cli.Env) *cobra.Command {
	var data string
	cmd := &cobra.Command{
		Use:   "find KEY --data DIR",
		Short: "Print every stored version of a key",
		Long: `Search the SSTables and the write-ahead log (WAL) for a key. The output includes
overwritten values and tombstones. The exit code is 3 if no version is found.`,
		Args: cli.ExactArgs(1, "a key"),
	}

	cmd.Flags().StringVar(&data, "data", "", "data directory or checkpoint to search")
	cmd.RunE = func(_ *cobra.Command, args []string) error {
		if data == "" {
			return cli.Usagef("--data is required")
		}
		return debugFind(env, data, []byte(args[0]))
	}
	return cmd
}

func debugFind(env *cli.Env, dir string, key []byte) error {
	layout, err := lsm.InspectLayout(vfs.OS, dir)
	if err != nil {
		return err
	}

	t := env.NewTable("SEQ", "KIND", "WHERE", "FILE", "VALUE")
	found := 0
	// The engine stores keys and values in an encoding that depends on the database's application
	// ID, layout.Whose. A reference points into a value file, and has no value to decode.
	stored := node.EngineKey(layout.Whose, key)
	err = layout.Find(vfs.OS, stored, func(at lsm.Place) error {
		found++
		if at.Kind != lsm.KindReference {
			_, at.Value = node.UserPair(layout.Whose, stored, at.Value)
		}

		e := makeEntryJSON(at.File, at.Seq, at.Kind, key, at.Value)
		e.Old = at.Old
		// A version is in one of these places:
		//
		//   - An SSTable, which alone has a level.
		//   - The manifest, which has no offset either. It holds range tombstones that cover the
		//     key.
		//   - An old WAL segment, which recovery no longer needs but which is still on the disk.
		//   - A current WAL segment.
		where := levelName(at.Level)
		switch {
		case at.Level >= 0:
			e.Level = &at.Level
		case at.Offset < 0:
			where = "manifest"
		case at.Old:
			e.Offset = &at.Offset
			where = fmt.Sprintf("old WAL @%d", at.Offset)
		default:
			e.Offset = &at.Offset
			where = fmt.Sprintf("WAL @%d", at.Offset)
		}

		t.Add(e, fmt.Sprint(at.Seq), at.Kind.String(), where, at.File,
			valueColumn(at.Kind, at.Value))
		return nil
	})

	if err := errors.Join(t.Flush(), err); err != nil {
		return err
	}
	if found == 0 {
		return &cli.NotFoundError{Key: key}
	}
	return nil
}

func debugVerifyCommand(env *cli.Env) *cobra.Command {
	var data string
	cmd := &cobra.Command{
		Use:   "verify --data DIR",
		Short: "Check a data directory for corruption",
		Long: `Read the manifest, the SSTables and the write-ahead log (WAL) in full and verify
their checksums. The command lists all corruption with file and offset, and all
files that the database no longer uses. It does not read SSTables that tiering
has moved to an object store.

The exit code is 1 if any corruption is found. To check a running node, use
"kvd scrub".`,
		Example: "  kvd debug verify --data kvd-data",
		Args:    cli.NoArgs,
	}
	cmd.Flags().StringVar(&data, "data", "", "data directory or checkpoint to check")
	cmd.RunE = func(*cobra.Command, []string) error {
		if data == "" {
			return cli.Usagef("--data is required")
		}
		return debugVerify(env, data)
	}
	return cmd
}

func debugVerify(env *cli.Env, dir string) error {
	// The total size is unknown (-1), so the display only counts the calls of Add, with 0 bytes
	// each.
	show := env.StartProgress("verify", -1)
	v, err := lsm.Verify(vfs.OS, dir, func(string) { show.Add(0) })
	show.Stop()
	if err != nil {
		return err
	}

	for _, d := range v.Damages {
		if env.Output != cli.OutputJSON {
			fmt.Fprintf(env.Stdout, "error: %v\n", d)
			continue
		}
		row := map[string]any{"damaged": d.Error()}
		if e, ok := errors.AsType[*lsm.CorruptError](d); ok {
			row = map[string]any{"damaged": e.Reason, "file": e.File, "offset": e.Offset}
		}
		if err := env.PrintJSON(row); err != nil {
			return err
		}
	}

	for _, name := range v.Leftovers {
		if env.Output != cli.OutputJSON {
			fmt.Fprintf(env.Stdout, "unused file: %s\n", name)
		} else if err := env.PrintJSON(map[string]any{"left_over": name}); err != nil {
			return err
		}
	}

	if err := printVerified(env, v); err != nil {
		return err
	}
	if len(v.Damages) > 0 {
		return fmt.Errorf("found %s in %s", display.Plural(len(v.Damages), "corruption"), dir)
	}
	return nil
}

// printVerified prints the totals of a verification. With text output, they are omitted if
// corruption was found.
func printVerified(env *cli.Env, v lsm.Verification) error {
	if env.Output == cli.OutputJSON {
		return env.PrintJSON(map[string]any{"tables": v.Tables, "table_bytes": v.TableBytes,
			"entries": v.Entries, "log_segments": v.Segments, "log_records": v.Records,
			"tables_away": v.Remote, "last_seq": v.LastSeq, "torn_bytes": v.TornBytes,
			"damages": len(v.Damages)})
	}

	var err error
	if len(v.Damages) == 0 {
		_, err = fmt.Fprintf(env.Stdout, "ok: %s (%s, %s), %s in %s; last sequence %d\n",
			display.Plural(v.Tables, "SSTable"), display.Bytes(int64(v.TableBytes)),
			display.Plural(v.Entries, "entry"), display.Plural(v.Records, "record"),
			display.Plural(v.Segments, "WAL segment"), v.LastSeq)
	}

	if v.Remote > 0 && err == nil {
		_, err = fmt.Fprintf(env.Stdout, "not checked: %s in an object "+
			"store\n", display.Plural(v.Remote, "SSTable"))
	}
	if v.TornBytes > 0 && err == nil {
		_, err = fmt.Fprintf(env.Stdout, "torn write: the last %d bytes of the WAL were never "+
			"synced; the node discards them at its next start\n", v.TornBytes)
	}
	return err
}
