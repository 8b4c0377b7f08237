package datadir

import (
	"errors"
	"fmt"
	"hash/crc32"
	"io/fs"
	"path/filepath"
	"strings"

	"kvd/lsm/vfs"
)

// diskFormat is the first word of the file DiskName.
const diskFormat = "kvd-disk"

// A disk number is a random number that identifies one data directory. Unlike the database ID, it
// is not copied to a checkpoint; see DiskName and lsm.Hooks.DiskNumber.

// ReadDiskNumber returns the disk number of a database, or 0 if it needs a new one: the file is
// missing, belongs to another database, or is corrupt. It fails for a file that the engine may not
// have written, which must not be replaced.
func ReadDiskNumber(fsys vfs.FS, dir string, databaseID uint64) (
	number uint64, isCorrupt bool, err error,
) {
	name := filepath.Join(dir, DiskName)
	text, err := ReadSmall(fsys, name)
	if errors.Is(err, fs.ErrNotExist) {
		return 0, false, nil
	}
	if err != nil {
		return 0, false, fmt.Errorf("read the disk number: %w", err)
	}
	if text != "" && !strings.HasPrefix(text, diskFormat+" ") {
		return 0, false, fmt.Errorf("%w: %s is corrupt or belongs to another program; move it "+
			"out of the data directory", ErrFormat, name)
	}

	var owner uint64
	_, err = fmt.Sscanf(text, diskFormat+" %x %x", &number, &owner)
	if err != nil || text != diskText(number, owner) {
		return 0, true, nil
	}
	if owner != databaseID {
		return 0, false, nil
	}
	return number, false, nil
}

// AssignDiskNumber generates a nonzero disk number, stores it durably and returns it.
func AssignDiskNumber(dir *Syncer, databaseID uint64) (number uint64, err error) {
	for number == 0 {
		number = RandomID()
	}
	if _, err := ReplaceFile(dir, DiskName, diskText(number, databaseID)); err != nil {
		return 0, fmt.Errorf("write the disk number: %w", err)
	}
	return number, nil
}

func diskText(number, databaseID uint64) string {
	line := fmt.Sprintf("%s %016x %016x", diskFormat, number, databaseID)
	return fmt.Sprintf("%s %08x\n", line, crc32.Checksum([]byte(line), CRCTable))
}
