package commands

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/spf13/cobra"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/daemon"
	"kvd/cmd/kvd/internal/display"
	"kvd/lsm"
	"kvd/lsm/kv"
	"kvd/lsm/tier"
	"kvd/lsm/vfs"
	"kvd/replication"
	"kvd/replication/node"
	"kvd/replication/ring"
)

func debugSalvageCommand(env *cli.Env) *cobra.Command {
	var data, to string
	var cold daemon.TierSettings
	cmd := &cobra.Command{
		Use:   "salvage --data DIR --to NEWDIR",
		Short: "Copy all intact data from a corrupt database to a new one",
		Long: `Read a corrupt database block by block, and write all data with a valid checksum
to a new database in NEWDIR. Salvage works even if the manifest, the file named
CURRENT or the indexes of SSTables are lost. DIR is not modified.

Each "lost" line reports corrupt data and the range of keys that it affects. A
key in that range may be missing, may have an older value, or may reappear
although it was deleted. All other keys are unchanged. A "note" line reports
corruption that lost no data. The exit code is 1 if any data was lost.

If the disk is failing, copy DIR first and put NEWDIR on another disk.
Afterward, start the node on NEWDIR. Only database files are salvaged, so copy
the node's private key (the tls directory) yourself. See docs/operations.md.`,
		Example: "  kvd debug salvage --data kvd-data --to kvd-saved",
		Args:    cli.NoArgs,
	}
	cmd.Flags().StringVar(&data, "data", "", "corrupt data directory to read")
	cmd.Flags().StringVar(&to, "to", "", "data directory to create; must be new or empty")
	cmd.Flags().StringVar(&cold.URL, "tier", "off",
		"URL or directory that the node used as --tier; without it, remote SSTables are "+
			"reported as lost")
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		switch {
		case data == "":
			return cli.Usagef("--data is required")
		case to == "":
			return cli.Usagef("--to is required")
		}
		if err := cold.Open(); err != nil {
			return err
		}
		return errors.Join(debugSalvage(cmd.Context(), env, data, to, cold.Store), cold.Close())
	}
	return cmd
}

func debugSalvage(ctx context.Context, env *cli.Env, data, to string, cold tier.Store) error {
	dir, err := filepath.Abs(data)
	if err != nil {
		return err
	}

	target, err := filepath.Abs(to)
	if err != nil {
		return err
	}

	show := env.StartProgress("salvage", -1)
	o := lsm.SalvageOptions{New: lsm.Options{Tier: lsm.Tier{Store: cold}}, Wrote: show.Add}
	r, err := lsm.Salvage(ctx, vfs.OS, dir, target, o)
	show.Stop()
	if r == nil {
		return err
	}

	if err == nil {
		err = translateSalvage(r, dir, target)
	}
	if err := errors.Join(printSalvage(env, r, target, err == nil), err); err != nil {
		return err
	}
	if len(r.Losses) > 0 {
		return fmt.Errorf("%s: %s; the remaining data is in %s", data,
			display.Plural(len(r.Losses), "loss"), to)
	}
	return nil
}

// translateSalvage restores the application ID of the new database, which is unknown if the
// manifest was lost, and translates the keys in the report to user keys. The application ID tells
// how the node encodes user keys and values in the engine. from and to are the corrupt directory
// and the new one.
func translateSalvage(r *lsm.SalvageReport, from, to string) error {
	db, err := lsm.Open(to, lsm.Options{})
	if err != nil {
		return err
	}

	// Without a manifest, the encoding must be inferred from the data. A legacy database stores
	// plain pairs, which can look like the versioned objects of the current layout. Its file
	// CURRENT begins with "kvd-1 ", so the inference is skipped in that case.
	current, _ := os.ReadFile(filepath.Join(from, "CURRENT"))
	if r.Manifest == "" && !strings.HasPrefix(string(current), "kvd-1 ") {
		err = node.RecognizeObjects(db)
	}

	// ClaimStandalone marks the database as that of a standalone node, and fails if it belongs to a
	// cluster member. The remaining steps apply only to a standalone node.
	err = errors.Join(err, node.ClaimStandalone(db))
	if _, isMember := errors.AsType[*ring.OwnedError](err); isMember {
		return db.Close()
	}

	err = errors.Join(err, recoverRecords(r, db))
	id := db.Hooks().ApplicationID()
	for i := range r.Losses {
		l := &r.Losses[i]
		l.From, _ = node.UserPair(id, l.From, nil)
		l.To, _ = node.UserPair(id, l.To, nil)
	}
	return errors.Join(err, db.Close())
}

// recoverRecords repairs the internal records of a standalone node, and adds a note to the report
// if bucket rules may have been lost. The keys in the report must still be storage keys.
func recoverRecords(r *lsm.SalvageReport, db *lsm.DB) error {
	before, _ := replication.PairsOf(db).Buckets() // the node reports unreadable rules itself
	// The record from which versions are counted may be lost, so new versions must be raised above
	// the stored ones. This can change the rules: a bucket whose keys have versions is made
	// linearizable.
	err := node.RaiseVersions(db)
	pairs := replication.PairsOf(db)
	after, _ := pairs.Buckets()
	reason := "rules may have been lost or reverted; check them with kvd bucket ls"
	for _, name := range after.Buckets() {
		if before.Rule(name) != after.Rule(name) {
			reason += fmt.Sprintf("; bucket %s was made linearizable, because its keys have "+
				"versions", display.Escape(bucketName(name)))
		}
	}

	// The internal records, which include the rules, sort after all user keys. That applies to the
	// current layout, which CanConvert identifies; a legacy database has no rules.
	userKeysEnd := kv.AppendPrefixEnd(nil, node.EngineKey(db.Hooks().ApplicationID(), nil))
	reachesRecords := func(l lsm.Loss) bool {
		return l.To == nil || bytes.Compare(l.To, userKeysEnd) >= 0
	}
	if before.String() != after.String() ||
		(pairs.CanConvert() && slices.ContainsFunc(r.Losses, reachesRecords)) {
		r.Notes = append(r.Notes, kv.CorruptError{File: "bucket rules", Offset: -1, Reason: reason})
	}
	return err
}

func printSalvage(env *cli.Env, r *lsm.SalvageReport, to string, wrote bool) error {
	for i := range r.Losses {
		if err := printLoss(env, &r.Losses[i]); err != nil {
			return err
		}
	}

	for _, n := range r.Notes {
		var err error
		if env.Output == cli.OutputJSON {
			err = env.PrintJSON(map[string]any{"note": n.Reason, "file": n.File,
				"offset": n.Offset})
		} else {
			_, err = fmt.Fprintf(env.Stdout, "note: %s: %s\n", fileLocation(n.File, n.Offset),
				n.Reason)
		}
		if err != nil {
			return err
		}
	}

	if !wrote {
		return nil
	}
	if env.Output == cli.OutputJSON {
		return env.PrintJSON(map[string]any{"to": to, "keys": r.Keys, "manifest": r.Manifest,
			"tables": r.Tables, "entries": r.Entries, "log_segments": r.Segments,
			"log_records": r.Records, "losses": len(r.Losses), "lost_entries": r.LostEntries})
	}

	result := "no data lost"
	if len(r.Losses) > 0 {
		result = display.Plural(len(r.Losses), "loss")
	}

	_, err := fmt.Fprintf(env.Stdout, "salvaged: %s from %s and %s; %s\n",
		display.Plural(r.Keys, "key"),
		display.Plural(r.Tables, "SSTable"), display.Plural(r.Records, "WAL record"), result)
	return err
}

func fileLocation(file string, offset int64) string {
	if offset < 0 {
		return file
	}
	return fmt.Sprintf("%s at offset %d", file, offset)
}

// lossJSON is the JSON form of a loss. A bound that is not valid UTF-8 is in from_b64 or to_b64,
// and an absent bound is open.
type lossJSON struct {
	Lost       string  `json:"lost"`
	File       string  `json:"file"`
	Offset     int64   `json:"offset"`
	From       *string `json:"from,omitempty"`
	FromBase64 []byte  `json:"from_b64,omitempty"`
	To         *string `json:"to,omitempty"`
	ToBase64   []byte  `json:"to_b64,omitempty"`
	Entries    uint64  `json:"entries,omitempty"`
	FirstSeq   uint64  `json:"first_seq,omitempty"`
	LastSeq    uint64  `json:"last_seq,omitempty"`
	MayBeOld   uint64  `json:"may_be_old"`
}

func printLoss(env *cli.Env, l *lsm.Loss) error {
	if env.Output == cli.OutputJSON {
		row := lossJSON{Lost: l.Reason, File: l.File, Offset: l.Offset, Entries: l.Entries,
			FirstSeq: uint64(l.FirstSeq), LastSeq: uint64(l.LastSeq), MayBeOld: l.MayBeOld}
		row.From, row.FromBase64 = boundJSON(l.From)
		row.To, row.ToBase64 = boundJSON(l.To)
		return env.PrintJSON(row)
	}

	keys := "any key"
	switch {
	case l.From != nil && l.To != nil:
		keys = fmt.Sprintf("keys from %s to %s", display.Printable(l.From), display.Printable(l.To))
	case l.From != nil:
		keys = "keys from " + display.Printable(l.From)
	case l.To != nil:
		keys = "keys up to " + display.Printable(l.To)
	}

	entries := ""
	if l.Entries > 0 {
		entries = display.Plural(l.Entries, "write") + " to "
	}
	if l.LastSeq > 0 {
		keys += fmt.Sprintf(", sequence %d to %d", l.FirstSeq, l.LastSeq)
	}
	if l.MayBeOld > 0 {
		keys += fmt.Sprintf("; up to %s may be stale, because a later write or delete was lost",
			display.Plural(l.MayBeOld, "key"))
	}

	_, err := fmt.Fprintf(env.Stdout, "lost: %s: %s: %s%s\n", fileLocation(l.File, l.Offset),
		l.Reason, entries, keys)
	return err
}

// boundJSON returns a key as text if it is valid UTF-8, and otherwise as bytes. Both results are
// nil for an open bound.
func boundJSON(key []byte) (text *string, binary []byte) {
	if s := string(key); key != nil && utf8.ValidString(s) {
		return &s, nil
	}
	return nil, key
}
