package datadir

import (
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"io/fs"
	"path/filepath"
	"slices"
	"strings"

	"kvd/lsm/kv"
	"kvd/lsm/vfs"
)

// The file CURRENT names the current manifest, and its first word names the format of the database.
// Each format locks out the older versions that lack a feature, and would misread the database.
const (
	FormatFamily      = "kvd-"
	FormatName        = FormatFamily + "1"
	FormatApplication = FormatFamily + "2" // application IDs
	FormatRanges      = FormatFamily + "3" // range tombstones
	FormatObjects     = FormatFamily + "4" // tiering
	FormatIngested    = FormatFamily + "5" // ingestion
	FormatZstd        = FormatFamily + "6" // zstd compression
	FormatExpiry      = FormatFamily + "7" // expiring entries
	FormatValues      = FormatFamily + "8" // value files
)

var formats = []string{FormatName, FormatApplication, FormatRanges, FormatObjects, FormatIngested,
	FormatZstd, FormatExpiry, FormatValues}

// FormatNumber returns N for the format kvd-N.
func FormatNumber(format string) int { return slices.Index(formats, format) + 1 }

// CRCTable is the CRC-32C table for the checksums of small files.
var CRCTable = crc32.MakeTable(crc32.Castagnoli)

// CurrentText returns the contents of a CURRENT file that names the given manifest.
func CurrentText(manifest uint64, format string) string {
	line := fmt.Sprintf("%s %s", format, ManifestName("", manifest))
	return fmt.Sprintf("%s %08x\n", line, crc32.Checksum([]byte(line), CRCTable))
}

// ReplaceFile atomically and durably replaces the contents of a small file. After an error, tried
// reports whether the rename was attempted, in which case the new contents may be in place.
func ReplaceFile(syncer *Syncer, base, text string) (tried bool, err error) {
	mark := syncer.Mark() // lets Sync detect a directory sync that fails meanwhile; see syncer.go
	name := filepath.Join(syncer.Dir, base)
	tried, err = vfs.WriteAndRename(syncer.FS, name+TempSuffix, name, []byte(text))
	if err == nil {
		err = syncer.Sync(mark)
	}
	return tried, err
}

// MissingCurrent returns the corruption error for a directory without CURRENT. data is the name of
// a data file that shows that the directory is a database.
func MissingCurrent(dir, data string) error {
	name := filepath.Join(dir, CurrentName)
	return CorruptAt(name, -1, fmt.Sprintf("the file is missing, but the directory contains %s",
		data))
}

// ErrForeign means that CURRENT was not written by any version of this engine.
var ErrForeign = fmt.Errorf("%w: not a kvd database", ErrFormat)

// ReadCurrent returns the number of the current manifest. It fails with ErrRestoring if a restore
// into dir has not finished.
func ReadCurrent(fsys vfs.FS, dir string) (manifest uint64, err error) {
	name := filepath.Join(dir, CurrentName)
	line, err := ReadSmall(fsys, name)
	if errors.Is(err, fs.ErrNotExist) {
		_, statErr := fsys.Size(filepath.Join(dir, RestoringName))
		switch {
		case statErr == nil:
			return 0, fmt.Errorf("%w: %s", ErrRestoring, dir)
		case !errors.Is(statErr, fs.ErrNotExist):
			return 0, statErr
		}
	}
	if err != nil {
		return 0, err
	}
	return parseCurrent(name, line)
}

// ReadRestoring is ReadCurrent for a directory that is being restored.
func ReadRestoring(fsys vfs.FS, dir string) (manifest uint64, err error) {
	name := filepath.Join(dir, RestoringName)
	line, err := ReadSmall(fsys, name)
	if err != nil {
		return 0, err
	}
	return parseCurrent(name, line)
}

// parseCurrent returns the number of the manifest that CURRENT names.
func parseCurrent(name, line string) (manifest uint64, err error) {
	if !strings.HasPrefix(line, FormatFamily) {
		return 0, fmt.Errorf("%w: %s", ErrForeign, name)
	}

	fields := strings.Fields(line)
	if len(fields) != 3 || line != strings.Join(fields, " ")+"\n" {
		return 0, &kv.CorruptError{File: name, Reason: "expected one line with three fields"}
	}

	sum := fmt.Sprintf("%08x", crc32.Checksum([]byte(fields[0]+" "+fields[1]), CRCTable))
	if sum != fields[2] {
		return 0, &kv.CorruptError{File: name, Reason: "checksum mismatch"}
	}
	if !slices.Contains(formats, fields[0]) {
		return 0, fmt.Errorf("%w: %s has format %q, but this version supports %q",
			ErrFormat, name, fields[0], formats)
	}

	kind, num := ParseName(fields[1])
	if kind != FileManifest {
		return 0, &kv.CorruptError{File: name, Reason: "the file does not name a manifest"}
	}
	return num, nil
}

// ReadSmall returns at most the first 256 bytes of a file.
func ReadSmall(fs vfs.FS, name string) (string, error) {
	f, err := fs.Open(name)
	if err != nil {
		return "", err
	}
	defer f.Close()
	buf := make([]byte, 256)
	n, err := f.ReadAt(buf, 0)
	if err != nil && err != io.EOF {
		return "", err
	}
	return string(buf[:n]), nil
}
