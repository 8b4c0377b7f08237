package lsm

import (
	"errors"
	"fmt"
	"hash/crc32"
	"io/fs"
	"path/filepath"
	"strings"
)

// diskName is the file with the number of the disk, one line: "kvd-disk", the number and the id of
// the database, both in hexadecimal, and a checksum. Open, Checkpoint and Salvage leave it where it
// is. It counts for the database that it was made for, and not for one that took its place.
const (
	diskName   = "disk"
	diskFormat = "kvd-disk"
)

// DiskNumber returns a random, nonzero number that identifies this instance of the database. The
// number is stable for the lifetime of the database, and checkpoints and salvaged databases get
// different numbers. A consensus protocol can use it to detect a member that was restored from a
// copy and has therefore lost its later promises.
//
// The first call generates the number and stores it durably in the file "disk" in the data
// directory. If you copy the whole directory, delete that file from the copy.
func (db *DB) DiskNumber() (uint64, error) {
	if err := db.hold(); err != nil {
		return 0, err
	}
	defer db.drop()
	db.installing.Lock() // one at a time
	defer db.installing.Unlock()
	name := filepath.Join(db.dir, diskName)
	text, err := readSmall(db.opts.FS, name)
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
		number = randomUint64()
	}
	if _, err := replaceFile(db.names, diskName, diskText(number, db.databaseID)); err != nil {
		return 0, fmt.Errorf("write the disk number: %w", err)
	}
	return number, nil
}

func diskText(number, database uint64) string {
	line := fmt.Sprintf("%s %016x %016x", diskFormat, number, database)
	return fmt.Sprintf("%s %08x\n", line, crc32.Checksum([]byte(line), crcTable))
}
