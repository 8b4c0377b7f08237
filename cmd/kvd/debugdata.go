package main

import (
	"errors"
	"fmt"

	"github.com/spf13/cobra"

	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/replication"
)

func (p *program) debugFindCommand() *cobra.Command {
	var data string
	cmd := &cobra.Command{
		Use:   "find KEY --data DIR",
		Short: "Print every stored version of a key",
		Long: `Search the SSTables and the write-ahead log (WAL) for a key. The output includes
overwritten values and tombstones. The exit code is 3 if no version is found.`,
		Args: exactly(1, "a key"),
	}
	cmd.Flags().StringVar(&data, "data", "", "data directory or checkpoint to search")
	cmd.RunE = func(_ *cobra.Command, args []string) error {
		if data == "" {
			return usagef("--data is required")
		}
		return p.debugFind(data, []byte(args[0]))
	}
	return cmd
}

func (p *program) debugFind(dir string, key []byte) error {
	layout, err := lsm.InspectLayout(vfs.OS, dir)
	if err != nil {
		return err
	}
	t := p.newTable("SEQ", "KIND", "WHERE", "FILE", "VALUE")
	found := 0
	stored := replication.EngineKey(layout.Whose, key)
	err = layout.Find(vfs.OS, stored, func(at lsm.Place) error {
		found++
		_, at.Value = replication.UserPair(layout.Whose, stored, at.Value)
		e := makeEntryJSON(at.File, at.Seq, at.Kind, key, at.Value)
		e.Old = at.Old
		where := fmt.Sprintf("level %d", at.Level)
		switch {
		case at.Level >= 0:
			e.Level = &at.Level
		case at.Offset < 0:
			where = "manifest"
		case at.Old:
			e.Offset, where = &at.Offset, fmt.Sprintf("old WAL @%d", at.Offset)
		default:
			e.Offset, where = &at.Offset, fmt.Sprintf("WAL @%d", at.Offset)
		}
		t.add(e, fmt.Sprint(at.Seq), at.Kind.String(), where, at.File,
			valueColumn(at.Kind, at.Value))
		return nil
	})
	if err := errors.Join(t.flush(), err); err != nil {
		return err
	}
	if found == 0 {
		return &notFoundError{key}
	}
	return nil
}

func (p *program) debugVerifyCommand() *cobra.Command {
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
		Args:    noArgs,
	}
	cmd.Flags().StringVar(&data, "data", "", "data directory or checkpoint to check")
	cmd.RunE = func(*cobra.Command, []string) error {
		if data == "" {
			return usagef("--data is required")
		}
		return p.debugVerify(data)
	}
	return cmd
}

func (p *program) debugVerify(dir string) error {
	show := p.startProgress("verify", -1)
	v, err := lsm.Verify(vfs.OS, dir, func(string) { show.add(0) })
	show.stop()
	if err != nil {
		return err
	}
	for _, d := range v.Damages {
		if p.output != outputJSON {
			fmt.Fprintf(p.stdout, "error: %v\n", d)
			continue
		}
		row := map[string]any{"damaged": d.Error()}
		if e, ok := errors.AsType[*lsm.CorruptError](d); ok {
			row = map[string]any{"damaged": e.Reason, "file": e.File, "offset": e.Offset}
		}
		if err := p.printJSON(row); err != nil {
			return err
		}
	}
	for _, name := range v.Leftovers {
		if p.output != outputJSON {
			fmt.Fprintf(p.stdout, "unused file: %s\n", name)
		} else if err := p.printJSON(map[string]any{"left_over": name}); err != nil {
			return err
		}
	}
	if err := p.printVerified(v); err != nil {
		return err
	}
	if len(v.Damages) > 0 {
		return fmt.Errorf("found %s in %s", plural(len(v.Damages), "corruption"), dir)
	}
	return nil
}

// printVerified prints what was found sound. People are spared those figures next to damage.
func (p *program) printVerified(v lsm.Verification) error {
	if p.output == outputJSON {
		return p.printJSON(map[string]any{"tables": v.Tables, "table_bytes": v.TableBytes,
			"entries": v.Entries, "log_segments": v.Segments, "log_records": v.Records,
			"tables_away": v.Away, "last_seq": v.LastSeq, "torn_bytes": v.TornBytes,
			"damages": len(v.Damages)})
	}
	var err error
	if len(v.Damages) == 0 {
		_, err = fmt.Fprintf(p.stdout, "ok: %s (%s, %s), %s in %s; last sequence %d\n",
			plural(v.Tables, "SSTable"), megabytes(int64(v.TableBytes)),
			plural(v.Entries, "entry"), plural(v.Records, "record"),
			plural(v.Segments, "WAL segment"), v.LastSeq)
	}
	if v.Away > 0 && err == nil {
		_, err = fmt.Fprintf(p.stdout, "not checked: %s in an object "+
			"store\n", plural(v.Away, "SSTable"))
	}
	if v.TornBytes > 0 && err == nil {
		_, err = fmt.Fprintf(p.stdout, "torn write: the last %d bytes of the WAL were never "+
			"synced; the node discards them at its next start\n", v.TornBytes)
	}
	return err
}
