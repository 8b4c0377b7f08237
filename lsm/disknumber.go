package lsm

import (
	"errors"
	"fmt"
	"hash/crc32"
	"io/fs"
	"path/filepath"
	"strings"

	"kvd/lsm/internal/datadir"
)

// diskFormat is the first word of the disk number file.
const diskFormat = "kvd-disk"

// DiskNumber returns a random, nonzero number that identifies this instance of the database. The
// number is stable for the lifetime of the database, and checkpoints and salvaged databases get
// different numbers. A consensus protocol can use it to detect a member that was restored from a
// copy and has therefore lost its later promises.
//
// The first call generates the number and stores it durably in the file "disk" in the data
// directory. If you copy the whole directory, delete that file from the copy.
func (db *DB) DiskNumber() (uint64, error) {
	if err := db.beginCall(); err != nil {
		return 0, err
	}
	defer db.endCall()
	db.installing.Lock() // serializes concurrent first calls
	defer db.installing.Unlock()
	name := filepath.Join(db.dir, datadir.DiskName)
	text, err := datadir.ReadSmall(db.opts.FS, name)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return 0, fmt.Errorf("read the disk number: %w", err)
	}
	if text != "" && !strings.HasPrefix(text, diskFormat+" ") {
		return 0, fmt.Errorf("%w: %s is corrupt or belongs to another program; move it out of "+
			"the data directory", ErrFormat,
			name)
	}
	var number, database uint64
	_, scanErr := fmt.Sscanf(text, diskFormat+" %x %x", &number, &database)
	isWhole := scanErr == nil && text == diskText(number, database)
	if isWhole && database == db.databaseID {
		return number, nil
	}
	if err == nil && !isWhole {
		db.log.Warn("disk number file is corrupt; assigning a new number", "file", name)
	}
	if db.opts.ReadOnly {
		return 0, fmt.Errorf("%w: cannot assign a disk number", ErrReadOnly)
	}
	for number = 0; number == 0; {
		number = datadir.RandomID()
	}
	if _, err := datadir.ReplaceFile(db.dirSync, datadir.DiskName,
		diskText(number, db.databaseID)); err != nil {
		return 0, fmt.Errorf("write the disk number: %w", err)
	}
	return number, nil
}

func diskText(number, database uint64) string {
	line := fmt.Sprintf("%s %016x %016x", diskFormat, number, database)
	return fmt.Sprintf("%s %08x\n", line, crc32.Checksum([]byte(line), datadir.CRCTable))
}
