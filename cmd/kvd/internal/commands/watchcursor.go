package commands

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"time"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/display"
	"kvd/cmd/kvd/internal/jsonform"
	"kvd/cmd/kvd/internal/service"
	"kvd/lsm/smallfile"
	"kvd/replication/client"
)

// cursorSaveInterval limits the syncs of a busy watcher. A cursor that is not saved only makes the
// next run repeat some keys.
const cursorSaveInterval = time.Second

// cursorFile saves the cursor of kvd watch, which is its position in the change feed, so that a
// later run can resume there. The file is never ahead of the output, or a resumed watch would skip
// changes.
type cursorFile struct {
	name    string // "" if the position is not saved
	output  io.Writer
	latest  []byte // follows the last batch that has been written to output
	saved   []byte
	savedAt time.Time
}

// load reads the file. If it is missing or empty, the cursor is empty, and the watch begins by
// printing all keys.
func (f *cursorFile) load() error {
	if f.name == "" {
		return nil
	}
	// A save would replace a device, such as /dev/null, with a file.
	if info, err := os.Stat(f.name); err == nil && !info.Mode().IsRegular() {
		return cli.Usagef("--cursor-file: %s is not a regular file", f.name)
	}

	text, err := smallfile.Read(f.name)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	f.saved, err = jsonform.ParseCursor(string(text))
	if err != nil {
		return f.invalid(fmt.Errorf("%s does not contain a cursor", f.name))
	}
	f.latest = f.saved
	return nil
}

func (f *cursorFile) invalid(err error) error {
	return &cli.UsageError{Err: err,
		Hint: "to start again with all keys, remove " + display.ShellQuote(f.name) +
			" or choose another --cursor-file"}
}

// explain adds a hint to the error of a watch whose cursor was rejected.
func (f *cursorFile) explain(err error) error {
	if errors.Is(err, client.ErrBadCursor) && f.name != "" {
		return f.invalid(err)
	}
	return err
}

// advance records the cursor of a batch that has been written, and saves it if a save is due.
func (f *cursorFile) advance(cursor []byte) error {
	f.latest = cursor
	if time.Since(f.savedAt) < cursorSaveInterval {
		return nil
	}
	return f.save()
}

// save atomically replaces the file with the latest cursor.
func (f *cursorFile) save() error {
	if f.name == "" || bytes.Equal(f.latest, f.saved) {
		return nil
	}
	if err := syncIfRegular(f.output); err != nil {
		return err
	}
	text := jsonform.FormatCursor(f.latest) + "\n"
	if err := service.ReplaceFile(f.name, []byte(text), 0o600, -1, -1); err != nil {
		return fmt.Errorf("save the cursor: %w", err)
	}
	f.saved = f.latest
	f.savedAt = time.Now()
	return nil
}

// syncIfRegular syncs output that goes to a regular file, which a power failure could otherwise
// leave behind the cursor.
func syncIfRegular(output io.Writer) error {
	file, isFile := output.(*os.File)
	if !isFile {
		return nil
	}
	info, err := file.Stat()
	if err != nil || !info.Mode().IsRegular() {
		return err
	}
	return file.Sync()
}
